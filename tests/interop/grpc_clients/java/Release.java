// Since 5.2.2

import java.io.Closeable;
import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import org.apache.rocketmq.client.apis.ClientConfiguration;
import org.apache.rocketmq.client.apis.ClientException;
import org.apache.rocketmq.client.apis.consumer.LitePushConsumer;
import org.apache.rocketmq.client.apis.consumer.LiteSimpleConsumer;
import org.apache.rocketmq.client.apis.consumer.MessageListener;
import org.apache.rocketmq.client.apis.consumer.SimpleConsumer;
import org.apache.rocketmq.client.apis.message.MessageBuilder;
import org.apache.rocketmq.client.apis.message.MessageView;
import org.apache.rocketmq.client.apis.producer.Producer;
import org.apache.rocketmq.client.apis.producer.SendReceipt;

/** The calls that differ between the client's releases, for those with recall, priorities and lite topics. */
class Release {
    static Closeable open(ClientConfiguration config, Commands.Command c, MessageListener listener) throws ClientException {
        switch (c.kind) {
            case "lite_simple":
                LiteSimpleConsumer simple = Clients.PROVIDER.newLiteSimpleConsumerBuilder().setClientConfiguration(config)
                    .setConsumerGroup(c.group).bindTopic(c.topic).setAwaitDuration(Duration.ofSeconds(c.seconds)).build();
                simple.subscribeLite(c.lite);
                return simple;
            case "lite_push":
                LitePushConsumer push = Clients.PROVIDER.newLitePushConsumerBuilder().setClientConfiguration(config)
                    .setConsumerGroup(c.group).bindTopic(c.topic).setMessageListener(listener).build();
                push.subscribeLite(c.lite);
                return push;
            default:
                throw new IllegalArgumentException(c.kind);
        }
    }

    static void addFields(MessageBuilder m, Commands.Command c) {
        if (c.priority != null) m.setPriority(c.priority);
        if (c.lite != null) m.setLiteTopic(c.lite);
    }

    static String recall(Producer producer, Commands.Command c) throws ClientException {
        return producer.recallMessage(c.topic, c.handle).getMessageId().toString();
    }

    static List<MessageView> receive(Closeable client, int count, Duration invisible) throws ClientException {
        if (client instanceof LiteSimpleConsumer) return ((LiteSimpleConsumer) client).receive(count, invisible);
        return ((SimpleConsumer) client).receive(count, invisible);
    }

    static void ack(Closeable client, MessageView m) throws ClientException {
        if (client instanceof LiteSimpleConsumer) ((LiteSimpleConsumer) client).ack(m);
        else ((SimpleConsumer) client).ack(m);
    }

    static Map<String, String> view(SendReceipt receipt) {
        return Map.of("id", receipt.getMessageId().toString(), "handle", receipt.getRecallHandle());
    }

    /** The fields that not all releases have. */
    static Map<String, Object> view(MessageView m) {
        Map<String, Object> view = new HashMap<>();
        m.getPriority().ifPresent(value -> view.put("priority", value));
        m.getLiteTopic().ifPresent(value -> view.put("lite", value));
        return view;
    }
}
