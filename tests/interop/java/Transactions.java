import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import org.apache.rocketmq.client.producer.LocalTransactionState;
import org.apache.rocketmq.client.producer.TransactionListener;
import org.apache.rocketmq.client.producer.TransactionMQProducer;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageExt;

/**
 * Runs one transaction on topic Paid for each further argument, and then answers checks until its input ends. An argument is the body: the
 * answers of the local transaction and of the checks, as letters (Commit, Rollback, Unknown), and what else the message has.
 */
public class Transactions implements TransactionListener {
    final Map<String, Integer> asked = new ConcurrentHashMap<>();

    public static void main(String[] arguments) throws Exception {
        TransactionMQProducer producer = new TransactionMQProducer("java_shop");
        producer.setNamesrvAddr(arguments[0]);
        producer.setMqClientApiTimeout(30_000);
        producer.setSendMsgTimeout(30_000);
        producer.setHeartbeatBrokerInterval(500);
        producer.setTransactionListener(new Transactions());
        producer.start();
        producer.fetchPublishMessageQueues("Paid");
        for (int i = 1; i < arguments.length; i++) {
            Message message = new Message("Paid", "tag", (arguments[i] + (arguments[i].contains("long") ? " ".repeat(9000) : "")).getBytes());
            if (arguments[i].contains("immune")) message.putUserProperty("CHECK_IMMUNITY_TIME_IN_SECONDS", "6");
            System.out.println("sent " + producer.sendMessageInTransaction(message, null).getSendStatus());
        }
        System.in.read();
        Runtime.getRuntime().halt(0);
    }

    public LocalTransactionState executeLocalTransaction(Message message, Object argument) {
        return answer(new String(message.getBody()).trim(), 0);
    }

    public LocalTransactionState checkLocalTransaction(MessageExt message) {
        String body = new String(message.getBody()).trim();
        System.out.println("check " + body + " " + message.getTopic() + " " + message.getProperty("TRANSACTION_CHECK_TIMES"));
        return answer(body, asked.merge(body, 1, Integer::sum));
    }

    static LocalTransactionState answer(String body, int number) {
        char letter = number < body.length() ? body.charAt(number) : 'U';
        if (letter == 'C') return LocalTransactionState.COMMIT_MESSAGE;
        return letter == 'R' ? LocalTransactionState.ROLLBACK_MESSAGE : LocalTransactionState.UNKNOW;
    }
}
