import static java.nio.charset.StandardCharsets.UTF_8;

import com.alibaba.fastjson2.JSONObject;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import org.apache.rocketmq.client.producer.*;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageExt;
import org.apache.rocketmq.common.message.MessageQueue;

/** A producer of `Calls`. Without a queue, a send leaves the choice to the client. The property `check` answers a check. */
class ProducerCalls implements Calls.Target, TransactionListener {
    final TransactionMQProducer producer;

    ProducerCalls(JSONObject c) throws Exception {
        producer = Calls.addressed(Clients.transactionProducer(c.getString("group") + "-producer"), c);
        producer.setSendMsgTimeout(30_000);
        Release.calmBatchThreads(producer);
        producer.setTransactionListener(this);
        if (c.getBooleanValue("checked")) producer.setHeartbeatBrokerInterval(1000);  // a broker asks only producers that it knows
        producer.start();
    }

    public Object call(String verb, JSONObject c) throws Exception {
        switch (verb) {
            case "send": return send(c);
            case "ends": return List.of(producer.minOffset(Calls.queue(c)), producer.maxOffset(Calls.queue(c)));
            case "search": return producer.searchOffset(Calls.queue(c), c.getLongValue("time"));
            case "query":
                List<Object> found = new ArrayList<>();
                for (MessageExt m : producer.queryMessage(c.getString("topic"), c.getString("key"), 32, 0, Long.MAX_VALUE).getMessageList()) {
                    found.add(Calls.view(m));
                }
                return found;
            case "close": producer.shutdown(); return true;
            default: throw new IllegalArgumentException(verb);
        }
    }

    Object send(JSONObject c) throws Exception {
        MessageQueue queue = c.containsKey("queue") ? Calls.queue(c) : null;
        Message m = message(c, c.getString("body"));
        if (c.containsKey("transaction")) return view(producer.sendMessageInTransaction(m, c.getString("transaction")));
        switch (c.getString("way")) {
            case "oneway":
                if (queue == null) producer.sendOneway(m); else producer.sendOneway(m, queue);
                return true;
            case "async":
                CompletableFuture<SendResult> result = new CompletableFuture<>();
                SendCallback callback = new SendCallback() {
                    public void onSuccess(SendResult r) { result.complete(r); }
                    public void onException(Throwable e) { result.completeExceptionally(e); }
                };
                if (queue == null) producer.send(m, callback); else producer.send(m, queue, callback);
                return view(result.get());
            case "batch":
                List<Message> batch = new ArrayList<>();
                for (String body : c.getString("body").split(" ")) batch.add(message(c, body));
                return view(queue == null ? producer.send(batch) : producer.send(batch, queue));
            case "selector":
                return view(producer.send(m, (queues, message, id) -> queues.get((Integer) id), c.getIntValue("queue")));
            default:
                return view(queue == null ? producer.send(m) : producer.send(m, queue));
        }
    }

    static Message message(JSONObject c, String body) {
        Message m = new Message(c.getString("topic"), c.getString("tag"), body.getBytes(UTF_8));
        m.setKeys(c.getList("keys", String.class));
        c.getJSONObject("properties").forEach((name, value) -> m.putUserProperty(name, (String) value));
        if (c.containsKey("level")) m.setDelayTimeLevel(c.getIntValue("level"));
        if (c.containsKey("due")) Release.deliverAt(m, c.getLongValue("due"));
        return m;
    }

    static Object view(SendResult r) {
        return JSONObject.of("status", r.getSendStatus().name(), "queue", r.getMessageQueue().getQueueId(), "offset", r.getQueueOffset());
    }

    public LocalTransactionState executeLocalTransaction(Message message, Object outcome) {
        if (outcome.equals("open")) return LocalTransactionState.UNKNOW;
        return outcome.equals("commit") ? LocalTransactionState.COMMIT_MESSAGE : LocalTransactionState.ROLLBACK_MESSAGE;
    }

    public LocalTransactionState checkLocalTransaction(MessageExt message) {
        return "commit".equals(message.getUserProperty("check")) ? LocalTransactionState.COMMIT_MESSAGE : LocalTransactionState.ROLLBACK_MESSAGE;
    }
}
