import java.io.Closeable;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import org.apache.rocketmq.client.apis.ClientConfiguration;
import org.apache.rocketmq.client.apis.ClientException;
import org.apache.rocketmq.client.apis.consumer.MessageListener;
import org.apache.rocketmq.client.apis.consumer.SimpleConsumer;
import org.apache.rocketmq.client.apis.message.MessageBuilder;
import org.apache.rocketmq.client.apis.message.MessageView;
import org.apache.rocketmq.client.apis.producer.Producer;
import org.apache.rocketmq.client.apis.producer.SendReceipt;

/** The calls that differ between the client's releases, for those without recall, priorities and lite topics. */
class Release {
    static Closeable open(ClientConfiguration config, Commands.Command c, MessageListener listener) throws ClientException {
        throw new IllegalArgumentException(c.kind);
    }

    static void addFields(MessageBuilder m, Commands.Command c) {
        if (c.priority != null || c.lite != null) throw new UnsupportedOperationException("priority and lite need a newer client");
    }

    static String recall(Producer producer, Commands.Command c) throws ClientException {
        throw new UnsupportedOperationException("recall needs a newer client");
    }

    static List<MessageView> receive(Closeable client, int count, Duration invisible) throws ClientException {
        return ((SimpleConsumer) client).receive(count, invisible);
    }

    static void ack(Closeable client, MessageView m) throws ClientException {
        ((SimpleConsumer) client).ack(m);
    }

    static Map<String, String> view(SendReceipt receipt) {
        return Map.of("id", receipt.getMessageId().toString());
    }

    /** The fields that not all releases have. */
    static Map<String, Object> view(MessageView m) {
        return Map.of();
    }
}
