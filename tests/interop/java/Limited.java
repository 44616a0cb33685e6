import static java.nio.charset.StandardCharsets.UTF_8;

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
class Limited implements Subject {
    public void run(String[] arguments) throws Exception {
        for (int number = 1; number < arguments.length; number++) {
            String name = arguments[number] + " " + (number + 1);
            DefaultMQPushConsumer consumer = Clients.patient(Clients.pushConsumer(arguments[number]));
            consumer.setInstanceName(ProcessHandle.current().pid() + "-" + (number + 1));
            consumer.subscribe(arguments[0], "*");
            consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> print(name, messages.get(0)));
            consumer.start();
        }
        DefaultMQProducer producer = Clients.patient(Clients.producer("limited"));
        producer.setSendMsgTimeout(20_000);
        producer.start();
        Driver.say("ready");
        for (String topic; (topic = Driver.read()) != null; ) {
            try {
                producer.send(new Message(topic, new byte[1]));
                Driver.say("sent 0");
            } catch (MQBrokerException refused) {
                Driver.say("sent " + refused.getResponseCode());
            }
        }
    }

    static ConsumeConcurrentlyStatus print(String name, MessageExt message) {
        long micros = ChronoUnit.MICROS.between(Instant.EPOCH, Instant.now());
        Driver.say("got " + name + " " + micros + " " + new String(message.getBody(), UTF_8));
        return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
    }
}
