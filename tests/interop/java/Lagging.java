import java.nio.charset.StandardCharsets;
import java.util.concurrent.CountDownLatch;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.common.message.MessageExt;

/**
 * A push consumer with the default settings, whose handlers wait for a line of input. Arguments: topics.
 * It prints "waiting" in each handler that waits, and then "consumed TOPIC BODY". It ends with its input.
 */
class Lagging implements Subject {
    public void run(String[] arguments) throws Exception {
        CountDownLatch go = new CountDownLatch(1);
        DefaultMQPushConsumer consumer = Clients.patient(Clients.pushConsumer("billing"));
        for (String topic : arguments) consumer.subscribe(topic, "*");
        consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
            try {
                if (go.getCount() > 0) {
                    Driver.say("waiting");
                }
                go.await();
            } catch (InterruptedException stopped) {
                return ConsumeConcurrentlyStatus.RECONSUME_LATER;
            }
            for (MessageExt each : messages) {
                Driver.say("consumed " + each.getTopic() + " " + new String(each.getBody(), StandardCharsets.UTF_8));
            }
            return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
        });
        consumer.start();
        while (Driver.read() != null) {
            go.countDown();
        }
        consumer.shutdown();
    }
}
