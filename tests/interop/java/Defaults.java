import java.nio.charset.StandardCharsets;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageExt;

/**
 * A producer and then a consumer that set nothing but the name server. Arguments: name server, topic, number of messages.
 * It prints "sent STATUS BODY" and "consumed BODY".
 */
public class Defaults {
    public static void main(String[] args) {
        try {
            run(args[0], args[1], Integer.parseInt(args[2]));
        } catch (Exception error) {
            error.printStackTrace();
            System.exit(1);                            // the client's threads would keep the process alive
        }
        System.exit(0);
    }

    static void run(String nameServer, String topic, int count) throws Exception {
        DefaultMQProducer producer = new DefaultMQProducer("shop");
        producer.setNamesrvAddr(nameServer);
        producer.start();
        producer.fetchPublishMessageQueues("TBW102");  // on a busy machine, a cold JVM would spend the 3 s of the first send on loading classes
        for (int i = 0; i < count; i++) {
            Message message = new Message(topic, ("order-" + i).getBytes(StandardCharsets.UTF_8));
            System.out.println("sent " + producer.send(message).getSendStatus() + " order-" + i);
        }
        producer.shutdown();

        CountDownLatch left = new CountDownLatch(count);
        DefaultMQPushConsumer consumer = new DefaultMQPushConsumer("billing");
        consumer.setNamesrvAddr(nameServer);
        consumer.subscribe(topic, "*");
        consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
            for (MessageExt each : messages) {
                System.out.println("consumed " + new String(each.getBody(), StandardCharsets.UTF_8));
                left.countDown();
            }
            return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
        });
        consumer.start();
        left.await(120, TimeUnit.SECONDS);
        consumer.shutdown();
    }
}
