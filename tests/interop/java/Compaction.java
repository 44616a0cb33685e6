// Since 5
import java.util.List;
import java.util.Map;
import java.util.TreeMap;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import org.apache.rocketmq.client.consumer.DefaultLitePullConsumer;
import org.apache.rocketmq.client.consumer.DefaultMQPullConsumer;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.exception.MQBrokerException;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageExt;
import org.apache.rocketmq.common.message.MessageQueue;

/** Writes to the compaction topic State, reads it in three ways, and prints lines "name=value". With "expired", it first waits for a hole. */
class Compaction implements Subject {
    static MessageQueue queue = new MessageQueue("State", "broker-a", 0);

    public void run(String[] arguments) throws Exception {
        boolean expired = arguments[0].equals("expired");
        DefaultMQProducer producer = Clients.patientProducer("java_compaction");
        producer.setCompressMsgBodyOverHowmuch(1 << 20);
        producer.start();
        try {
            producer.send(new Message("State", "x".getBytes()), queue);
        } catch (MQBrokerException error) {
            Driver.say("no key=" + error.getResponseCode() + " " + error.getErrorMessage().split(":")[0]);
        }
        for (String body : "a1 b1 a2 c1 b2".split(" ")) {
            producer.send(new Message("State", "tag", body.substring(0, 1), body.getBytes()), queue);
        }

        DefaultMQPullConsumer puller = Clients.pullConsumer("java_pull");
        puller.start();
        for (int number = 0; expired && number < 3; number++) {
            producer.send(new Message("Other", new byte[500_000]));
        }
        List<MessageExt> pulled;
        do {
            Thread.sleep(100);
            pulled = puller.pullBlockIfNotFound(queue, "tag", 0, 32).getMsgFoundList();
        } while (pulled == null || (expired ? pulled.get(0).getQueueOffset() == 0 : pulled.size() < 5));
        Map<String, String> values = new TreeMap<>();
        keep(values, pulled);
        Driver.say("pull=" + values.values() + " from " + puller.minOffset(queue) + " to " + puller.maxOffset(queue));

        DefaultLitePullConsumer lite = Clients.litePullConsumer("java_lite");
        lite.start();
        lite.assign(List.of(queue));
        for (values.clear(); !values.containsValue("4:b2"); ) {
            keep(values, lite.poll(1000));
        }
        Driver.say("lite pull=" + values.values());

        values.clear();
        CompletableFuture<String> all = new CompletableFuture<>();
        DefaultMQPushConsumer pushed = Clients.pushConsumer("java_push");
        pushed.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
        pushed.setConsumeThreadMin(1);
        pushed.subscribe("State", "*");
        pushed.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
            keep(values, messages);
            if (values.containsValue("4:b2")) all.complete(values.values().toString());
            return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
        });
        pushed.start();
        Driver.say("push=" + all.get(120, TimeUnit.SECONDS));
    }

    static void keep(Map<String, String> values, List<MessageExt> messages) {
        for (MessageExt message : messages) {
            values.put(message.getKeys(), message.getQueueOffset() + ":" + new String(message.getBody()));
        }
    }
}
