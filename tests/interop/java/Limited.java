import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.*;
import java.time.Instant;
import java.time.temporal.ChronoUnit;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.*;
import org.apache.rocketmq.client.exception.MQBrokerException;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageExt;

/**
 * Push consumers and a producer with their defaults, for rate limits: Limited NAMESRV TOPIC GROUP...
 * Each GROUP starts one member, which prints "got GROUP MEMBER MICROSECONDS BODY" for each message.
 * Each line of the input names a topic: the program sends a message to it, and prints "sent CODE". It ends with its input.
 */
public class Limited {
    public static void main(String[] arguments) throws Exception {
        for (int number = 2; number < arguments.length; number++) {
            String name = arguments[number] + " " + number;
            DefaultMQPushConsumer consumer = new DefaultMQPushConsumer(arguments[number]);
            consumer.setNamesrvAddr(arguments[0]);
            consumer.setMqClientApiTimeout(30_000);
            consumer.setInstanceName(ProcessHandle.current().pid() + "-" + number);
            consumer.subscribe(arguments[1], "*");
            consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> print(name, messages.get(0)));
            consumer.start();
        }
        DefaultMQProducer producer = new DefaultMQProducer("limited");
        producer.setNamesrvAddr(arguments[0]);
        producer.setMqClientApiTimeout(30_000);
        producer.setSendMsgTimeout(20_000);
        producer.start();
        System.out.println("ready");
        BufferedReader input = new BufferedReader(new InputStreamReader(System.in));
        for (String topic; (topic = input.readLine()) != null; ) {
            try {
                producer.send(new Message(topic, new byte[1]));
                System.out.println("sent 0");
            } catch (MQBrokerException refused) {
                System.out.println("sent " + refused.getResponseCode());
            }
        }
        Runtime.getRuntime().halt(0);
    }

    static ConsumeConcurrentlyStatus print(String name, MessageExt message) {
        long micros = ChronoUnit.MICROS.between(Instant.EPOCH, Instant.now());
        System.out.println("got " + name + " " + micros + " " + new String(message.getBody(), UTF_8));
        return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
    }
}
