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
public class StaticTopic {
    static DefaultMQProducer producer = new DefaultMQProducer("java_static");

    public static void main(String[] arguments) {
        try {
            run(arguments[0], Integer.parseInt(arguments[1]));
        } catch (Exception error) {
            error.printStackTrace();
        }
        Runtime.getRuntime().halt(0);
    }

    static void run(String nameServer, int count) throws Exception {
        producer.setNamesrvAddr(nameServer);
        producer.setMqClientApiTimeout(30_000);
        producer.setSendMsgTimeout(30_000);
        producer.setPollNameServerInterval(600_000);
        producer.start();
        send("before");
        System.out.println("waits=true");
        System.in.read();
        try {
            send("stale");
        } catch (MQBrokerException error) {
            System.out.println("stale=" + error.getResponseCode());
        }
        producer.getDefaultMQProducerImpl().getMqClientFactory().updateTopicRouteInfoFromNameServer("Static");
        send("after");
        MessageQueue queue = producer.fetchPublishMessageQueues("Static").get(0);
        System.out.println("ends=" + minOffset(queue) + " " + producer.maxOffset(queue));

        Map<String, String> got = new ConcurrentSkipListMap<>();
        DefaultMQPushConsumer consumer = new DefaultMQPushConsumer("java_static");
        consumer.setNamesrvAddr(nameServer);
        consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
        consumer.subscribe("Static", "*");
        consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
            for (MessageExt message : messages) got.put(message.getQueueId() + "@" + message.getQueueOffset(), new String(message.getBody()));
            return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
        });
        consumer.start();
        for (int turn = 0; got.size() < count && turn < 1800; turn++) Thread.sleep(50);
        new TreeMap<>(got).forEach((place, body) -> System.out.println("got " + place + "=" + body));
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
            System.out.println("sent " + sent.getMessageQueue().getQueueId() + "@" + sent.getQueueOffset() + "=" + body);
        }
    }
}
