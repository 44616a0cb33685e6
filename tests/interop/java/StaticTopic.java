// Since 5
import java.util.Map;
import java.util.TreeMap;
import java.util.concurrent.ConcurrentSkipListMap;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.exception.MQBrokerException;
import org.apache.rocketmq.client.exception.MQClientException;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.client.producer.SendResult;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageExt;
import org.apache.rocketmq.common.message.MessageQueue;

/** Sends to each queue of topic Static, waits for a line of input, sends again, and consumes all. Prints lines "name=value". */
class StaticTopic implements Subject {
    static DefaultMQProducer producer = Clients.patientProducer("java_static");

    public void run(String[] arguments) throws Exception {
        int count = Integer.parseInt(arguments[0]);
        producer.setPollNameServerInterval(600_000);
        producer.start();
        send("before");
        Driver.say("waits=true");
        Driver.read();
        try {
            send("stale");
        } catch (MQBrokerException error) {
            Driver.say("stale=" + error.getResponseCode());
        }
        producer.getDefaultMQProducerImpl().getMqClientFactory().updateTopicRouteInfoFromNameServer("Static");
        send("after");
        MessageQueue queue = producer.fetchPublishMessageQueues("Static").get(0);
        Driver.say("ends=" + minOffset(queue) + " " + producer.maxOffset(queue));

        Map<String, String> got = new ConcurrentSkipListMap<>();
        DefaultMQPushConsumer consumer = Clients.pushConsumer("java_static");
        consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
        consumer.subscribe("Static", "*");
        consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
            for (MessageExt message : messages) got.put(message.getQueueId() + "@" + message.getQueueOffset(), new String(message.getBody()));
            return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
        });
        consumer.start();
        for (int turn = 0; got.size() < count && turn < 1800; turn++) Thread.sleep(50);
        new TreeMap<>(got).forEach((place, body) -> Driver.say("got " + place + "=" + body));
    }

    /** Apache's broker can forward a request only some seconds after its start. */
    static long minOffset(MessageQueue queue) throws Exception {
        for (int turn = 0; ; turn++) {
            try {
                return producer.minOffset(queue);
            } catch (MQClientException error) {
                if (turn == 120 || !String.valueOf(error.getCause()).contains("cannot find addr")) throw error;
                Thread.sleep(500);
            }
        }
    }

    static void send(String body) throws Exception {
        for (MessageQueue queue : producer.fetchPublishMessageQueues("Static")) {
            SendResult sent = producer.send(new Message("Static", body.getBytes()), queue);
            Driver.say("sent " + sent.getMessageQueue().getQueueId() + "@" + sent.getQueueOffset() + "=" + body);
        }
    }
}
