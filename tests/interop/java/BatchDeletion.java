// Since 5.5.1
import java.util.List;
import org.apache.rocketmq.client.exception.MQClientException;
import org.apache.rocketmq.client.impl.MQClientAPIImpl;
import org.apache.rocketmq.client.producer.DefaultMQProducer;

/** Arguments: the name server, the broker, and lists such as "topics:a,b" or "groups:a,b". Prints "=" and the response code of each. */
public class BatchDeletion {
    public static void main(String[] arguments) throws Exception {
        DefaultMQProducer producer = new DefaultMQProducer("java_producer");
        producer.setNamesrvAddr(arguments[0]);
        producer.setMqClientApiTimeout(30_000);
        producer.start();
        MQClientAPIImpl api = producer.getDefaultMQProducerImpl().getMqClientFactory().getMQClientAPIImpl();
        for (String list : List.of(arguments).subList(2, arguments.length)) {
            List<String> names = List.of(list.split(":")[1].split(","));
            try {
                if (list.startsWith("topics:")) api.deleteTopicInBrokerList(arguments[1], names, 60_000);
                else api.deleteSubscriptionGroupList(arguments[1], names, true, 60_000);
                System.out.println("=0");
            } catch (MQClientException refusal) {
                System.out.println("=" + refusal.getResponseCode());
            }
        }
        Runtime.getRuntime().halt(0);
    }
}
