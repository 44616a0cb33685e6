// Since 5.5.1
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.Message;

/**
 * Plain sends and consumers that compare each message with what was sent, because the client checks no CRC. It is the twin of
 * `interop/python_application.py`, which describes the arguments and the input.
 */
class Rereading extends EveryWay {
    static final int BODY_REPEATS = 60;

    public void run(String[] arguments) throws Exception {
        configure(arguments);
        Clients.warmUp(Clients.patientProducer(name, user), plain);
        consumeFromFirst("push");
        DefaultMQProducer producer = Clients.producer(name, user);
        producer.start();
        keepSending("sync", n -> producer.send(message("sync-" + n)));
        repeat(n -> hastenStart());
        List<DefaultMQPushConsumer> further = new ArrayList<>();
        for (String line; (line = Driver.read()) != null; ) {
            unserved.values().removeAll(further);
            further.forEach(DefaultMQPushConsumer::shutdown);
            further.clear();
            for (String kind : line.split(" ")) {
                if (!kind.isEmpty()) further.add(consumeFromFirst(kind));
            }
        }
    }

    Message message(String key) {
        Message message = new Message(plain, "paid", key, key.repeat(BODY_REPEATS).getBytes(StandardCharsets.UTF_8));
        message.putUserProperty("receipt", "for-" + key);
        return message;
    }

    DefaultMQPushConsumer consumeFromFirst(String kind) throws Exception {
        DefaultMQPushConsumer consumer = consumer(kind);
        consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
        consumer.subscribe(plain, "paid");
        start(consumer, message -> {
            if (isAsSent(message)) received(kind, message);
            else Driver.say("altered " + kind + " " + message.toString().replace('\n', ' '));
        });
        return consumer;
    }

    boolean isAsSent(Message message) {
        Message sent = message(String.valueOf(message.getKeys()));
        return Arrays.equals(sent.getBody(), message.getBody())
            && sent.getTags().equals(message.getTags())
            && sent.getUserProperty("receipt").equals(message.getUserProperty("receipt"));
    }
}
