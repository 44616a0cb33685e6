import java.nio.charset.StandardCharsets;
import java.util.concurrent.CountDownLatch;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.common.message.MessageExt;

/**
 * A push consumer with the default settings, whose handlers wait for a line of input. Arguments: name server, topics.
 * It prints "waiting" in each handler that waits, and then "consumed TOPIC BODY". It ends with its input.
 */
public class Lagging {
    public static void main(String[] args) throws Exception {
        CountDownLatch go = new CountDownLatch(1);
        DefaultMQPushConsumer consumer = new DefaultMQPushConsumer("billing");
        consumer.setNamesrvAddr(args[0]);
        consumer.setMqClientApiTimeout(30_000);
        for (int i = 1; i < args.length; i++) {
            consumer.subscribe(args[i], "*");
        }
        consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
            try {
                if (go.getCount() > 0) {
                    System.out.println("waiting");
                }
                go.await();
            } catch (InterruptedException stopped) {
                return ConsumeConcurrentlyStatus.RECONSUME_LATER;
            }
            for (MessageExt each : messages) {
                System.out.println("consumed " + each.getTopic() + " " + new String(each.getBody(), StandardCharsets.UTF_8));
            }
            return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
        });
        consumer.start();
        while (System.in.read() >= 0) {
            go.countDown();
        }
        consumer.shutdown();
        System.exit(0);
    }
}
