import java.util.function.LongConsumer;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.ConsumeOrderlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.consumer.listener.MessageListenerOrderly;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.client.producer.SendCallback;
import org.apache.rocketmq.client.producer.SendResult;
import org.apache.rocketmq.client.producer.SendStatus;
import org.apache.rocketmq.common.message.Message;

/**
 * An application with the client's default settings, for Java 4.9 and 5. `interop/applications.py` describes it, and judges its lines.
 * Argument: NAME. It ends with its standard input; a line there ends only the sends.
 */
class Application implements Subject {
    static final long PAUSE_MS = 20;
    static volatile boolean sends = true;

    interface Send {
        SendResult run(long number) throws Exception;
    }

    public void run(String[] arguments) throws Exception {
        Clients.warmUp(30_000);
        String plain = arguments[0] + "-plain", ordered = arguments[0] + "-ordered";
        DefaultMQPushConsumer push = consumer(plain), orderly = consumer(ordered);
        push.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
            messages.forEach(Application::received);
            return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
        });
        orderly.registerMessageListener((MessageListenerOrderly) (messages, context) -> {
            messages.forEach(Application::received);
            return ConsumeOrderlyStatus.SUCCESS;
        });
        push.start();
        orderly.start();
        DefaultMQProducer producer = Clients.producer(arguments[0]);
        producer.start();
        keepSending(number -> send("sync", number, n -> producer.send(message(ordered, "sync", n))));
        keepSending(number -> send("selector", number, n -> producer.send(message(plain, "selector", n), (queues, m, key) -> queues.get(0), n)));
        keepSending(number -> sendAsync(producer, plain, number));
        while (Driver.read() != null) sends = false;
    }

    static DefaultMQPushConsumer consumer(String topic) throws Exception {
        DefaultMQPushConsumer consumer = Clients.pushConsumer(topic);
        consumer.subscribe(topic, "paid");
        return consumer;
    }

    static Message message(String topic, String way, long number) {
        Message message = new Message(topic, "paid", way + "-" + number, new byte[200]);
        message.putUserProperty("customer", "c" + number);
        message.putUserProperty("way", way);
        return message;
    }

    static void keepSending(LongConsumer send) {
        new Thread(() -> {
            for (long number = 0; sends; number++) {
                send.accept(number);
                java.util.concurrent.locks.LockSupport.parkNanos(PAUSE_MS * 1_000_000);
            }
        }).start();
    }

    static void send(String way, long number, Send send) {
        long began = System.currentTimeMillis();
        try {
            sent(way, number, began, send.run(number), null);
        } catch (Exception error) {
            sent(way, number, began, null, error);
        }
    }

    static void sendAsync(DefaultMQProducer producer, String topic, long number) {
        long began = System.currentTimeMillis();
        try {
            producer.send(message(topic, "async", number), new SendCallback() {
                public void onSuccess(SendResult result) {
                    sent("async", number, began, result, null);
                }

                public void onException(Throwable error) {
                    sent("async", number, began, null, error);
                }
            });
        } catch (Exception error) {
            sent("async", number, began, null, error);
        }
    }

    static void sent(String way, long number, long began, SendResult result, Throwable error) {
        String outcome = error != null ? "failed " + error + " <- " + error.getCause()
            : result.getSendStatus() == SendStatus.SEND_OK ? "ok " + result.getOffsetMsgId() : "failed " + result.getSendStatus();
        Driver.say("sent " + way + "-" + number + " " + System.currentTimeMillis() + " " + began + " " + outcome.replace('\n', ' '));
    }

    static void received(Message message) {
        Driver.say("received " + message.getKeys() + " " + System.currentTimeMillis());
    }
}
