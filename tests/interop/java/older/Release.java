import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.protocol.heartbeat.MessageModel;

/** The calls that differ between the client's releases, for release 4. */
class Release {
    static void broadcast(DefaultMQPushConsumer consumer) {
        consumer.setMessageModel(MessageModel.BROADCASTING);
    }

    static void leaveRebalanceToBroker(DefaultMQPushConsumer consumer) {
        throw new UnsupportedOperationException("server_rebalance needs a client of release 5");
    }

    static void createTopic(DefaultMQProducer producer, String topic, int queues) throws Exception {
        producer.createTopic("TBW102", topic, queues);
    }

    static void deliverAt(Message message, long timeMs) {
        throw new UnsupportedOperationException("a timer needs a client of release 5");
    }

    /** This release has no automatic batches. */
    static void calmBatchThreads(DefaultMQProducer producer) {}

    static Calls.Target admin(String nameServer) {
        throw new UnsupportedOperationException("the driver has the tools of release 5 only");
    }
}
