package example;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.client.producer.SendResult;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageExt;

public class Classic {
    static final String NAME_SERVER = System.getenv().getOrDefault("NAMESRV_ADDR", "127.0.0.1:9876");

    public static void main(String[] arguments) throws Exception {
        send();
        System.exit(receive() ? 0 : 1);
    }

    static void send() throws Exception {
        DefaultMQProducer producer = new DefaultMQProducer("shop");
        producer.setNamesrvAddr(NAME_SERVER);
        producer.setSendMsgTimeout(10_000); // for all tries of one send together
        producer.start();
        try {
            // The topic, the tag, the key and the body.
            SendResult result = producer.send(new Message("orders", "created", "o-17", "order o-17".getBytes(UTF_8)));
            System.out.println("sent " + result.getSendStatus());
        } finally {
            producer.shutdown();
        }
    }

    static boolean receive() throws Exception {
        CountDownLatch received = new CountDownLatch(1);
        DefaultMQPushConsumer consumer = new DefaultMQPushConsumer("warehouse");
        consumer.setNamesrvAddr(NAME_SERVER);
        consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET); // applies only to a new consumer group
        consumer.setAwaitTerminationMillisWhenShutdown(5_000); // running listeners finish before the last commit
        consumer.subscribe("orders", "created");
        consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
            for (MessageExt message : messages) {
                System.out.println("received " + new String(message.getBody(), UTF_8));
            }
            received.countDown();
            return ConsumeConcurrentlyStatus.CONSUME_SUCCESS; // after RECONSUME_LATER or an exception, the message is retried
        });
        consumer.start();
        try {
            return received.await(60, TimeUnit.SECONDS); // a real service keeps running
        } finally {
            consumer.shutdown();
        }
    }
}
