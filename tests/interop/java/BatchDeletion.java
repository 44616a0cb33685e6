// Since 5.5.1
import java.util.List;
import org.apache.rocketmq.client.exception.MQClientException;
import org.apache.rocketmq.client.impl.MQClientAPIImpl;
import org.apache.rocketmq.client.producer.DefaultMQProducer;

/** Arguments: the broker, and lists such as "topics:a,b" or "groups:a,b". Prints "=" and the response code of each. */
class BatchDeletion implements Subject {
    public void run(String[] arguments) throws Exception {
        DefaultMQProducer producer = Clients.patient(Clients.producer("java_producer"));
        producer.start();
        MQClientAPIImpl api = producer.getDefaultMQProducerImpl().getMqClientFactory().getMQClientAPIImpl();
        for (String list : List.of(arguments).subList(1, arguments.length)) {
            List<String> names = List.of(list.split(":")[1].split(","));
            try {
                if (list.startsWith("topics:")) api.deleteTopicInBrokerList(arguments[0], names, 60_000);
                else api.deleteSubscriptionGroupList(arguments[0], names, true, 60_000);
                Driver.say("=0");
            } catch (MQClientException refusal) {
                Driver.say("=" + refusal.getResponseCode());
            }
        }
    }
}
