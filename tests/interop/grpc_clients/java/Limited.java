import static java.nio.charset.StandardCharsets.UTF_8;

import java.time.Instant;
import java.time.temporal.ChronoUnit;
import org.apache.rocketmq.client.apis.consumer.*;
import org.apache.rocketmq.client.apis.message.MessageView;
import org.apache.rocketmq.client.apis.producer.Producer;
import org.apache.rocketmq.client.java.exception.TooManyRequestsException;

/** As the remoting driver's subject: Limited ENDPOINT TOPIC GROUP... */
class Limited implements Subject {
    public void run(String[] arguments) throws Exception {
        Clients at = Clients.patient(arguments[0]);
        for (int number = 2; number < arguments.length; number++) {
            String name = arguments[number] + " " + number;
            at.pushConsumer(arguments[number], arguments[1], FilterExpression.SUB_ALL)
                .setMessageListener(message -> print(name, message)).build();
        }
        Producer producer = at.producer().build();
        Driver.say("ready");
        for (String topic; (topic = Driver.read()) != null; ) {
            try {
                producer.send(Clients.message(topic, new byte[1]).build());
                Driver.say("sent 0");
            } catch (TooManyRequestsException refused) {
                Driver.say("sent 42900");
            }
        }
    }

    static ConsumeResult print(String name, MessageView message) {
        long micros = ChronoUnit.MICROS.between(Instant.EPOCH, Instant.now());
        Driver.say("got " + name + " " + micros + " " + UTF_8.decode(message.getBody()));
        return ConsumeResult.SUCCESS;
    }
}
