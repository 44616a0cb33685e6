import java.util.Map;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.ConsumeOrderlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.consumer.listener.MessageListenerOrderly;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.client.producer.LocalTransactionState;
import org.apache.rocketmq.client.producer.TransactionListener;
import org.apache.rocketmq.client.producer.TransactionMQProducer;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageAccessor;
import org.apache.rocketmq.common.message.MessageExt;

/**
 * An application that uses all that a drain must wait for, with the client's default settings. `interop/moving.py` describes it.
 * Argument: NAME. It ends with its standard input; a line there ends only the sends.
 */
class Moving implements Subject {
    static final int SHARDING_KEYS = 7, DEAD_LETTERS = 3, FAILS_ONCE = 25, CHECKED = 5, RARE = 20;
    static final Map<String, Long> TIMERS_MS = Map.of("soon", 4_000L, "later", 45_000L, "days", 2 * 86_400_000L);

    public void run(String[] arguments) throws Exception {
        String plain = arguments[0] + "-plain", ordered = arguments[0] + "-ordered";
        Clients.warmUp(30_000);
        consume(plain, ordered);
        DefaultMQProducer producer = Clients.producer(arguments[0]);
        producer.start();
        TransactionMQProducer transactions = transactions(arguments[0] + "-transactions");
        keepSending("sync", 1, n -> producer.send(Application.message(plain, "sync", n)));
        keepSending("selector", 1, n -> producer.send(
            Application.message(ordered, "selector", n), (queues, m, key) -> queues.get((int) (n % SHARDING_KEYS % queues.size())), n));
        Application.keepSending(n -> Application.sendAsync(producer, plain, n));
        keepSending("transaction", 5, n -> transactions.sendMessageInTransaction(Application.message(plain, "transaction", n), n));
        keepSending("delay", RARE, n -> {
            Message message = Application.message(plain, "delay", n);
            message.setDelayTimeLevel(3);
            return producer.send(message);
        });
        for (String way : Boolean.getBoolean("timers") ? TIMERS_MS.keySet() : java.util.Set.<String>of()) {
            keepSending(way, way.equals("days") ? 5 * RARE : RARE, n -> {
                Message message = Application.message(plain, way, n);
                MessageAccessor.putProperty(message, "TIMER_DELAY_MS", TIMERS_MS.get(way).toString());
                return producer.send(message);
            });
        }
        for (long n = 0; n < DEAD_LETTERS; n++) Application.send("dead", n, number -> producer.send(Application.message(plain, "dead", number)));
        while (Driver.read() != null) Application.sends = false;
    }

    static void keepSending(String way, int everyNth, Application.Send send) {
        Application.keepSending(turn -> {
            if (turn % everyNth == 0) Application.send(way, turn / everyNth, send);
        });
    }

    static void consume(String plain, String ordered) throws Exception {
        DefaultMQPushConsumer push = Application.consumer(plain), orderly = Application.consumer(ordered);
        push.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
            MessageExt message = messages.get(0);
            boolean dead = message.getKeys().startsWith("dead-");
            if (dead) context.setDelayLevelWhenNextConsume(-1);
            if (dead || (message.getReconsumeTimes() == 0 && Long.parseLong(message.getKeys().split("-")[1]) % FAILS_ONCE == 1)) {
                return ConsumeConcurrentlyStatus.RECONSUME_LATER;
            }
            Application.received(message);
            return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
        });
        orderly.registerMessageListener((MessageListenerOrderly) (messages, context) -> {
            messages.forEach(Application::received);
            return ConsumeOrderlyStatus.SUCCESS;
        });
        push.start();
        orderly.start();
    }

    /** Some transactions stay open until the broker asks. */
    static TransactionMQProducer transactions(String group) throws Exception {
        TransactionMQProducer producer = Clients.transactionProducer(group);
        producer.setTransactionListener(new TransactionListener() {
            public LocalTransactionState executeLocalTransaction(Message message, Object number) {
                return (Long) number % CHECKED == 0 ? LocalTransactionState.UNKNOW : LocalTransactionState.COMMIT_MESSAGE;
            }

            public LocalTransactionState checkLocalTransaction(MessageExt message) {
                return LocalTransactionState.COMMIT_MESSAGE;
            }
        });
        producer.start();
        return producer;
    }
}
