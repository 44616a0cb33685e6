// Since 5
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.remoting.protocol.heartbeat.MessageModel;

/** The calls that differ between the client's releases, for release 5. */
class Release {
    static void broadcast(DefaultMQPushConsumer consumer) {
        consumer.setMessageModel(MessageModel.BROADCASTING);
    }

    static void leaveRebalanceToBroker(DefaultMQPushConsumer consumer) {
        consumer.setClientRebalance(false);
    }

    static void createTopic(DefaultMQProducer producer, String topic, int queues) throws Exception {
        producer.createTopic("TBW102", topic, queues, null);
    }

    static void deliverAt(Message message, long timeMs) {
        message.setDeliverTimeMs(timeMs);
    }

    /** Each producer has two threads for automatic batches. They wake every 5 ms, also while those are off. */
    static void calmBatchThreads(DefaultMQProducer producer) {
        producer.batchMaxDelayMs(500);
    }

    static Calls.Target admin(String nameServer) throws Exception {
        return new AdminCalls(nameServer);
    }
}
