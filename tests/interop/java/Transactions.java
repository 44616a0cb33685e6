import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import org.apache.rocketmq.client.producer.LocalTransactionState;
import org.apache.rocketmq.client.producer.TransactionListener;
import org.apache.rocketmq.client.producer.TransactionMQProducer;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageExt;

/**
 * Runs one transaction on topic Paid for each argument, and then answers checks until its input ends. An argument is the body: the
 * answers of the local transaction and of the checks, as letters (Commit, Rollback, Unknown), and what else the message has.
 */
class Transactions implements Subject, TransactionListener {
    final Map<String, Integer> asked = new ConcurrentHashMap<>();

    public void run(String[] arguments) throws Exception {
        TransactionMQProducer producer = Clients.patient(Clients.transactionProducer("java_shop"));
        producer.setSendMsgTimeout(30_000);
        producer.setHeartbeatBrokerInterval(500);
        producer.setTransactionListener(this);
        producer.start();
        producer.fetchPublishMessageQueues("Paid");
        for (String body : arguments) {
            Message message = new Message("Paid", "tag", (body + (body.contains("long") ? " ".repeat(9000) : "")).getBytes());
            if (body.contains("immune")) message.putUserProperty("CHECK_IMMUNITY_TIME_IN_SECONDS", "6");
            Driver.say("sent " + producer.sendMessageInTransaction(message, null).getSendStatus());
        }
        Driver.read();
    }

    public LocalTransactionState executeLocalTransaction(Message message, Object argument) {
        return answer(new String(message.getBody()).trim(), 0);
    }

    public LocalTransactionState checkLocalTransaction(MessageExt message) {
        String body = new String(message.getBody()).trim();
        Driver.say("check " + body + " " + message.getTopic() + " " + message.getProperty("TRANSACTION_CHECK_TIMES"));
        return answer(body, asked.merge(body, 1, Integer::sum));
    }

    static LocalTransactionState answer(String body, int number) {
        char letter = number < body.length() ? body.charAt(number) : 'U';
        if (letter == 'C') return LocalTransactionState.COMMIT_MESSAGE;
        return letter == 'R' ? LocalTransactionState.ROLLBACK_MESSAGE : LocalTransactionState.UNKNOW;
    }
}
