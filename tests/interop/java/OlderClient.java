import com.alibaba.fastjson2.JSON;
import com.alibaba.fastjson2.JSONObject;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.CopyOnWriteArrayList;
import org.apache.rocketmq.client.consumer.DefaultLitePullConsumer;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.ConsumeOrderlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.consumer.listener.MessageListenerOrderly;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.client.producer.LocalTransactionState;
import org.apache.rocketmq.client.producer.SendCallback;
import org.apache.rocketmq.client.producer.SendResult;
import org.apache.rocketmq.client.producer.SendStatus;
import org.apache.rocketmq.client.producer.TransactionListener;
import org.apache.rocketmq.client.producer.TransactionMQProducer;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageExt;

/** The official Java client 4.9 against a running name server. It prints what it saw as one JSON line; test_older_clients.py judges it. */
class OlderClient implements Subject {
    static final Map<String, List<String>> seen = new ConcurrentHashMap<>();

    public void run(String[] arguments) throws Exception {
        send();
        sendInTransactions();
        push("push", "push", "All", "sync-7");
        push("orderly", "orderly", "Ordered", "1-3");
        push("delayed", "delayed", "Delayed", "");
        push("committed", "committed", "Transactions", "");
        push("broadcast", "first", "All", "");
        push("broadcast", "second", "All", "");
        JSONObject expected = JSON.parseObject(arguments[1]);
        long end = System.currentTimeMillis() + 90_000;
        pull(expected.getIntValue("pull"), end);
        for (String name : expected.keySet())
            while (list(name).size() < expected.getIntValue(name) && System.currentTimeMillis() < end) Thread.sleep(20);
        Driver.say(JSON.toJSONString(seen));
    }

    static List<String> list(String name) {
        return seen.computeIfAbsent(name, key -> new CopyOnWriteArrayList<>());
    }

    static Message message(String topic, String body) {
        return new Message(topic, "red", body.getBytes());
    }

    static void sent(SendResult result) {
        if (result.getSendStatus() != SendStatus.SEND_OK) throw new IllegalStateException(result.toString());
    }

    static void start(DefaultMQProducer producer) throws Exception {
        producer.setSendMsgTimeout(30_000);
        producer.setHeartbeatBrokerInterval(1000);
        producer.start();
    }

    static void send() throws Exception {
        DefaultMQProducer producer = Clients.producer("sender");
        start(producer);
        Release.createTopic(producer, "Made", 2);
        list("topics").add(producer.fetchPublishMessageQueues("Made").get(0).getTopic());
        List<Message> batch = new ArrayList<>();
        for (int i = 0; i < 10; i++) {
            sent(producer.send(message("All", "sync-" + i)));
            producer.send(message("All", "async-" + i), new SendCallback() {
                public void onSuccess(SendResult result) { list("callbacks").add(result.getSendStatus().name()); }
                public void onException(Throwable error) { list("callbacks").add(error.toString()); }
            });
            batch.add(message("All", "batch-" + i));
        }
        sent(producer.send(batch));
        producer.sendOneway(message("All", "oneway"));
        sent(producer.send(new Message("All", "blue", "other tag".getBytes())));
        Message late = message("Delayed", "late");
        late.setDelayTimeLevel(2);
        sent(producer.send(late));
        for (int i = 0; i < 20; i++) sent(producer.send(message("Ordered", i % 2 + "-" + i / 2), (queues, m, key) -> queues.get((int) key), i % 2));
    }

    /** A body names the outcome of the local transaction, and then the answer to a check. */
    static LocalTransactionState state(Message message, int part) {
        switch (new String(message.getBody()).split("-")[part]) {
            case "commit": return LocalTransactionState.COMMIT_MESSAGE;
            case "rollback": return LocalTransactionState.ROLLBACK_MESSAGE;
            default: return LocalTransactionState.UNKNOW;
        }
    }

    static void sendInTransactions() throws Exception {
        TransactionMQProducer producer = Clients.transactionProducer("transactions");
        producer.setTransactionListener(new TransactionListener() {
            public LocalTransactionState executeLocalTransaction(Message message, Object argument) { return state(message, 0); }
            public LocalTransactionState checkLocalTransaction(MessageExt message) {
                list("checked").add(new String(message.getBody()));
                return state(message, 1);
            }
        });
        start(producer);
        for (String body : List.of("rollback-rollback", "commit-commit", "unknown-rollback", "unknown-commit"))
            sent(producer.sendMessageInTransaction(message("Transactions", body), null));
    }

    /** Notes the message under `name`. False for the first delivery of the body `failing`. */
    static boolean handled(String name, MessageExt m, String failing) {
        String body = new String(m.getBody());
        list(name).add(body + " " + m.getQueueId() + " " + m.getReconsumeTimes() + " " + (m.getStoreTimestamp() - m.getBornTimestamp()));
        return !body.equals(failing) || m.getReconsumeTimes() > 0;
    }

    static void push(String group, String name, String topic, String failing) throws Exception {
        DefaultMQPushConsumer consumer = Clients.pushConsumer(group);
        consumer.setInstanceName(name);
        consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
        if (group.equals("broadcast")) Release.broadcast(consumer);
        consumer.subscribe(topic, "red");
        if (group.equals("orderly"))
            consumer.registerMessageListener((MessageListenerOrderly) (ms, context) ->
                handled(name, ms.get(0), failing) ? ConsumeOrderlyStatus.SUCCESS : ConsumeOrderlyStatus.SUSPEND_CURRENT_QUEUE_A_MOMENT);
        else
            consumer.registerMessageListener((MessageListenerConcurrently) (ms, context) ->
                handled(name, ms.get(0), failing) ? ConsumeConcurrentlyStatus.CONSUME_SUCCESS : ConsumeConcurrentlyStatus.RECONSUME_LATER);
        consumer.start();
    }

    static void pull(int count, long end) throws Exception {
        DefaultLitePullConsumer consumer = Clients.litePullConsumer("pull");
        consumer.subscribe("All", "red");
        consumer.start();
        while (list("pull").size() < count && System.currentTimeMillis() < end)
            for (MessageExt m : consumer.poll(1000)) list("pull").add(new String(m.getBody()));
    }
}
