import java.util.List;
import java.util.Map;
import java.util.TreeMap;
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
public class Compaction {
    static MessageQueue queue = new MessageQueue("State", "broker-a", 0);

    public static void main(String[] arguments) {
        try {
            run(arguments[0], arguments[1].equals("expired"));
        } catch (Exception error) {
            error.printStackTrace();
        }
        Runtime.getRuntime().halt(0);
    }

    static void run(String nameServer, boolean expired) throws Exception {
        DefaultMQProducer producer = new DefaultMQProducer("java_compaction");
        producer.setNamesrvAddr(nameServer);
        producer.setMqClientApiTimeout(30_000);
        producer.setSendMsgTimeout(30_000);
        producer.setCompressMsgBodyOverHowmuch(1 << 20);
        producer.start();
        try {
            producer.send(new Message("State", "x".getBytes()), queue);
        } catch (MQBrokerException error) {
            System.out.println("no key=" + error.getResponseCode() + " " + error.getErrorMessage().split(":")[0]);
        }
        for (String body : "a1 b1 a2 c1 b2".split(" ")) {
            producer.send(new Message("State", "tag", body.substring(0, 1), body.getBytes()), queue);
        }

        DefaultMQPullConsumer puller = new DefaultMQPullConsumer("java_pull");
        puller.setNamesrvAddr(nameServer);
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
        System.out.println("pull=" + values.values() + " from " + puller.minOffset(queue) + " to " + puller.maxOffset(queue));

        DefaultLitePullConsumer lite = new DefaultLitePullConsumer("java_lite");
        lite.setNamesrvAddr(nameServer);
        lite.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET); // no seek: the pull task that it cancels may use it up
        lite.start();
        lite.assign(List.of(queue));
        for (values.clear(); !values.containsValue("4:b2"); ) {
            keep(values, lite.poll(1000));
        }
        System.out.println("lite pull=" + values.values());

        values.clear();
        DefaultMQPushConsumer pushed = new DefaultMQPushConsumer("java_push");
        pushed.setNamesrvAddr(nameServer);
        pushed.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
        pushed.setConsumeThreadMin(1);
        pushed.subscribe("State", "*");
        pushed.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
            keep(values, messages);
            if (values.containsValue("4:b2")) {
                System.out.println("push=" + values.values());
                Runtime.getRuntime().halt(0);
            }
            return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
        });
        pushed.start();
        Thread.sleep(120_000);
    }

    static void keep(Map<String, String> values, List<MessageExt> messages) {
        for (MessageExt message : messages) {
            values.put(message.getKeys(), message.getQueueOffset() + ":" + new String(message.getBody()));
        }
    }
}
