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
import org.apache.rocketmq.remoting.netty.NettyClientConfig;
import org.apache.rocketmq.remoting.netty.NettyRemotingClient;
import org.apache.rocketmq.remoting.protocol.RemotingCommand;

/**
 * An application with the client's default settings, for Java 4.9 and 5. `interop/applications.py` describes it, and judges its lines.
 * Arguments: NAMESRV NAME. It ends with its standard input; a line there ends only the sends.
 */
public class Application {
    static final long PAUSE_MS = 20;
    static volatile boolean sends = true;

    interface Send {
        SendResult run(long number) throws Exception;
    }

    /** A JVM's first request may take longer than the default timeout of a client's start. So a patient client makes it. */
    static void warmUp(String nameServer) throws Exception {
        int getClusterInfo = 106;  // the package of RequestCode differs between the releases
        NettyRemotingClient client = new NettyRemotingClient(new NettyClientConfig());
        client.start();
        client.invokeSync(nameServer.split(";")[0], RemotingCommand.createRequestCommand(getClusterInfo, null), 30_000);
        client.shutdown();
    }

    public static void main(String[] arguments) throws Exception {
        warmUp(arguments[0]);
        String nameServer = arguments[0], plain = arguments[1] + "-plain", ordered = arguments[1] + "-ordered";
        DefaultMQPushConsumer push = consumer(nameServer, plain), orderly = consumer(nameServer, ordered);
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
        DefaultMQProducer producer = new DefaultMQProducer(arguments[1]);
        producer.setNamesrvAddr(nameServer);
        producer.start();
        keepSending(number -> send("sync", number, n -> producer.send(message(ordered, "sync", n))));
        keepSending(number -> send("selector", number, n -> producer.send(message(plain, "selector", n), (queues, m, key) -> queues.get(0), n)));
        keepSending(number -> sendAsync(producer, plain, number));
        while (System.in.read() >= 0) sends = false;
        Runtime.getRuntime().halt(0);
    }

    static DefaultMQPushConsumer consumer(String nameServer, String topic) throws Exception {
        DefaultMQPushConsumer consumer = new DefaultMQPushConsumer(topic);
        consumer.setNamesrvAddr(nameServer);
        consumer.subscribe(topic, "paid");
        return consumer;
    }

    static Message message(String topic, String way, long number) {
        Message message = new Message(topic, "paid", way + "-" + number, new byte[200]);
        message.putUserProperty("customer", "c" + number);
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
        System.out.println("sent " + way + "-" + number + " " + System.currentTimeMillis() + " " + began + " " + outcome.replace('\n', ' '));
    }

    static void received(Message message) {
        System.out.println("received " + message.getKeys() + " " + System.currentTimeMillis());
    }
}
