import static java.nio.charset.StandardCharsets.UTF_8;

import org.apache.rocketmq.client.apis.consumer.*;
import org.apache.rocketmq.client.apis.message.MessageView;

/** As the remoting driver's subject: Troubles ENDPOINT GROUP[:FILTER]... */
class Troubles implements Subject {
    public void run(String[] arguments) throws Exception {
        Clients at = Clients.patient(arguments[0]);
        for (int number = 1; number < arguments.length; number++) {
            String[] words = arguments[number].split(":");
            String group = words[0];
            PushConsumerBuilder builder = at.pushConsumer(group, group, new FilterExpression(words.length > 1 ? words[1] : "*"))
                .setMessageListener(message -> handle(group, message));
            if (group.equals("grpc-slow")) builder.setConsumptionThreadCount(1).setMaxCacheMessageCount(4);
            builder.build();
        }
        Driver.say("ready");
        Driver.read();
    }

    static ConsumeResult handle(String group, MessageView message) {
        try {
            if (group.equals("grpc-slow")) Thread.sleep(1000);
            if (group.equals("grpc-hanging") && UTF_8.decode(message.getBody()).toString().equals("3")) Thread.sleep(Long.MAX_VALUE);
        } catch (InterruptedException stopped) {
            return ConsumeResult.FAILURE;
        }
        return group.equals("grpc-failing") ? ConsumeResult.FAILURE : ConsumeResult.SUCCESS;
    }
}
