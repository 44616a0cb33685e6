import java.time.Duration;
import java.util.Map;
import org.apache.rocketmq.client.apis.ClientConfiguration;
import org.apache.rocketmq.client.apis.ClientConfigurationBuilder;
import org.apache.rocketmq.client.apis.ClientServiceProvider;
import org.apache.rocketmq.client.apis.StaticSessionCredentialsProvider;
import org.apache.rocketmq.client.apis.consumer.FilterExpression;
import org.apache.rocketmq.client.apis.consumer.PushConsumerBuilder;
import org.apache.rocketmq.client.apis.consumer.SimpleConsumerBuilder;
import org.apache.rocketmq.client.apis.message.MessageBuilder;
import org.apache.rocketmq.client.apis.producer.ProducerBuilder;

/** Builds the producers and consumers that each release has, for one endpoint. */
class Clients {
    static final ClientServiceProvider PROVIDER = ClientServiceProvider.loadService();
    final ClientConfiguration config;

    private Clients(ClientConfigurationBuilder builder) {
        config = builder.build();
    }

    /** With the client's defaults. `user` may be null. */
    static Clients of(String endpoint, String user, String password) {
        ClientConfigurationBuilder builder = ClientConfiguration.newBuilder().setEndpoints(endpoint);
        if (user != null) builder.setCredentialProvider(new StaticSessionCredentialsProvider(user, password));
        return new Clients(builder);
    }

    /** Their requests outlast a cold JVM on a busy machine. */
    static Clients patient(String endpoint) {
        return new Clients(ClientConfiguration.newBuilder().setEndpoints(endpoint).setRequestTimeout(Duration.ofSeconds(20)));
    }

    ProducerBuilder producer() {
        return PROVIDER.newProducerBuilder().setClientConfiguration(config);
    }

    SimpleConsumerBuilder simpleConsumer(String group, String topic, FilterExpression filter) {
        return PROVIDER.newSimpleConsumerBuilder().setClientConfiguration(config).setConsumerGroup(group)
            .setSubscriptionExpressions(Map.of(topic, filter));
    }

    PushConsumerBuilder pushConsumer(String group, String topic, FilterExpression filter) {
        return PROVIDER.newPushConsumerBuilder().setClientConfiguration(config).setConsumerGroup(group)
            .setSubscriptionExpressions(Map.of(topic, filter));
    }

    static MessageBuilder message(String topic, byte[] body) {
        return PROVIDER.newMessageBuilder().setTopic(topic).setBody(body);
    }
}
