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
 * A producer and then a consumer that set nothing but the name server. Arguments: topic, number of messages.
 * It prints "sent STATUS BODY" and "consumed BODY".
 */
class Defaults implements Subject {
    public void run(String[] arguments) throws Exception {
        String topic = arguments[0];
        int count = Integer.parseInt(arguments[1]);
        DefaultMQProducer producer = Clients.producer("shop");
        producer.start();
        producer.fetchPublishMessageQueues("TBW102");  // on a busy machine, a cold JVM would spend the 3 s of the first send on loading classes
        for (int i = 0; i < count; i++) {
            Message message = new Message(topic, ("order-" + i).getBytes(StandardCharsets.UTF_8));
            Driver.say("sent " + producer.send(message).getSendStatus() + " order-" + i);
        }
        producer.shutdown();

        CountDownLatch left = new CountDownLatch(count);
        DefaultMQPushConsumer consumer = Clients.pushConsumer("billing");
        consumer.subscribe(topic, "*");
        consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
            for (MessageExt each : messages) {
                Driver.say("consumed " + new String(each.getBody(), StandardCharsets.UTF_8));
                left.countDown();
            }
            return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
        });
        consumer.start();
        left.await(120, TimeUnit.SECONDS);
        consumer.shutdown();
    }
}
