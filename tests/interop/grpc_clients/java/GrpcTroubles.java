import static java.nio.charset.StandardCharsets.UTF_8;

import java.util.Map;
import org.apache.rocketmq.client.apis.*;
import org.apache.rocketmq.client.apis.consumer.*;
import org.apache.rocketmq.client.apis.message.MessageView;

/** As Troubles.java, with the gRPC client: GrpcTroubles ENDPOINT GROUP[:FILTER]... */
public class GrpcTroubles {
    public static void main(String[] arguments) throws Exception {
        ClientConfiguration config = ClientConfiguration.newBuilder().setEndpoints(arguments[0])
            .setRequestTimeout(java.time.Duration.ofSeconds(20)).build();
        for (int number = 1; number < arguments.length; number++) {
            String[] words = arguments[number].split(":");
            String group = words[0];
            PushConsumerBuilder builder = ClientServiceProvider.loadService().newPushConsumerBuilder().setClientConfiguration(config)
                .setConsumerGroup(group).setSubscriptionExpressions(Map.of(group, new FilterExpression(words.length > 1 ? words[1] : "*")))
                .setMessageListener(message -> handle(group, message));
            if (group.equals("grpc-slow")) builder.setConsumptionThreadCount(1).setMaxCacheMessageCount(4);
            builder.build();
        }
        System.out.println("ready");
        System.in.read();
        Runtime.getRuntime().halt(0);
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
