import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.*;
import java.time.Instant;
import java.time.temporal.ChronoUnit;
import java.util.Map;
import org.apache.rocketmq.client.apis.*;
import org.apache.rocketmq.client.apis.consumer.*;
import org.apache.rocketmq.client.apis.message.MessageView;
import org.apache.rocketmq.client.apis.producer.Producer;
import org.apache.rocketmq.client.java.exception.TooManyRequestsException;

/** As Limited.java, with the gRPC client: GrpcLimited ENDPOINT TOPIC GROUP... */
public class GrpcLimited {
    public static void main(String[] arguments) throws Exception {
        ClientServiceProvider provider = ClientServiceProvider.loadService();
        ClientConfiguration config = ClientConfiguration.newBuilder().setEndpoints(arguments[0])
            .setRequestTimeout(java.time.Duration.ofSeconds(20)).build();
        for (int number = 2; number < arguments.length; number++) {
            String name = arguments[number] + " " + number;
            provider.newPushConsumerBuilder().setClientConfiguration(config).setConsumerGroup(arguments[number])
                .setSubscriptionExpressions(Map.of(arguments[1], FilterExpression.SUB_ALL))
                .setMessageListener(message -> print(name, message)).build();
        }
        Producer producer = provider.newProducerBuilder().setClientConfiguration(config).build();
        System.out.println("ready");
        BufferedReader input = new BufferedReader(new InputStreamReader(System.in));
        for (String topic; (topic = input.readLine()) != null; ) {
            try {
                producer.send(provider.newMessageBuilder().setTopic(topic).setBody(new byte[1]).build());
                System.out.println("sent 0");
            } catch (TooManyRequestsException refused) {
                System.out.println("sent 42900");
            }
        }
        Runtime.getRuntime().halt(0);
    }

    static ConsumeResult print(String name, MessageView message) {
        long micros = ChronoUnit.MICROS.between(Instant.EPOCH, Instant.now());
        System.out.println("got " + name + " " + micros + " " + UTF_8.decode(message.getBody()));
        return ConsumeResult.SUCCESS;
    }
}
