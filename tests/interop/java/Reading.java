import com.alibaba.fastjson2.JSONObject;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import org.apache.rocketmq.client.QueryResult;
import org.apache.rocketmq.client.consumer.DefaultLitePullConsumer;
import org.apache.rocketmq.client.consumer.DefaultMQPullConsumer;
import org.apache.rocketmq.client.consumer.PullResult;
import org.apache.rocketmq.common.message.MessageExt;
import org.apache.rocketmq.common.message.MessageQueue;

/** The commands that pull and query. */
class Reading {
    static JSONObject message(MessageExt e) {
        JSONObject o = new JSONObject();
        o.put("id", e.getMsgId());
        o.put("topic", e.getTopic());
        o.put("queue", e.getQueueId());
        o.put("offset", e.getQueueOffset());
        o.put("keys", e.getKeys());
        o.put("tags", e.getTags());
        o.put("body", e.getBody().length <= 4096 ? new String(e.getBody(), StandardCharsets.UTF_8) : null);
        o.put("size", e.getBody().length);
        o.put("reconsume", e.getReconsumeTimes());
        o.put("properties", e.getProperties());
        o.put("born", e.getBornTimestamp());
        o.put("stored", e.getStoreTimestamp());
        o.put("broker", e.getBrokerName());
        o.put("at", System.currentTimeMillis());
        return o;
    }

    static Object query(JSONObject c) throws Exception {
        QueryResult r = Sending.producer(c).queryMessage(c.getString("topic"), c.getString("key"), c.getIntValue("max", 32), 0, System.currentTimeMillis() + 60000);
        List<Object> found = new ArrayList<>();
        for (MessageExt e : r.getMessageList()) found.add(message(e));
        return found;
    }

    static List<Object> queueList(Iterable<MessageQueue> queues) {
        List<Object> found = new ArrayList<>();
        for (MessageQueue q : queues) { JSONObject o = new JSONObject(); o.put("broker", q.getBrokerName()); o.put("queue", q.getQueueId()); found.add(o); }
        return found;
    }

    static MessageQueue queue(JSONObject c) {
        return new MessageQueue(c.getString("topic"), c.getString("broker"), c.getIntValue("queue"));
    }

    static Object offsets(JSONObject c) throws Exception {
        JSONObject o = new JSONObject();
        MessageQueue q = queue(c);
        o.put("min", Sending.producer(c).minOffset(q));
        o.put("max", Sending.producer(c).maxOffset(q));
        o.put("earliest", Sending.producer(c).earliestMsgStoreTime(q));
        if (c.containsKey("time")) o.put("at_time", Sending.producer(c).searchOffset(q, c.getLongValue("time")));
        return o;
    }

    @SuppressWarnings("deprecation")
    static Object pull(JSONObject c) throws Exception {
        DefaultMQPullConsumer consumer = Clients.pullConsumer(c.getString("group"));
        consumer.setInstanceName("pull" + System.nanoTime());
        consumer.start();
        try {
            PullResult r = consumer.pull(queue(c), c.containsKey("tags") ? c.getString("tags") : "*", c.getLongValue("offset"), c.getIntValue("max", 32));
            JSONObject o = new JSONObject();
            o.put("status", r.getPullStatus().name());
            o.put("next", r.getNextBeginOffset());
            o.put("min", r.getMinOffset());
            o.put("max", r.getMaxOffset());
            List<Object> found = new ArrayList<>();
            if (r.getMsgFoundList() != null) for (MessageExt e : r.getMsgFoundList()) found.add(message(e));
            o.put("messages", found);
            return o;
        } finally {
            consumer.shutdown();
        }
    }

    static final Map<String, DefaultMQPullConsumer> scanners = new HashMap<>();

    /** Every message of a queue, from its first offset to its last. With `at` it is read from the member with that broker id, by pulls
     * alone, since offset queries go to the master. */
    @SuppressWarnings("deprecation")
    static Object scan(JSONObject c) throws Exception {
        String name = Clients.nameServer + c.getString("group") + c.get("at");
        DefaultMQPullConsumer consumer = scanners.get(name);
        if (consumer == null) {
            consumer = Clients.pullConsumer(c.getString("group"));
            consumer.setInstanceName(name + System.nanoTime());
            consumer.start();
            scanners.put(name, consumer);
        }
        boolean there = c.containsKey("at");
        if (there) {
            consumer.getDefaultMQPullConsumerImpl().getPullAPIWrapper().setConnectBrokerByUser(true);
            consumer.getDefaultMQPullConsumerImpl().getPullAPIWrapper().setDefaultBrokerId(c.getIntValue("at"));
        }
        List<Object> found = new ArrayList<>();
        MessageQueue q = queue(c);
        long at = there ? c.getLongValue("from") : consumer.minOffset(q), end = there ? Long.MAX_VALUE : consumer.maxOffset(q);
        while (at < end) {
            PullResult r = consumer.pull(q, "*", at, 32);
            if (r.getMsgFoundList() != null) {
                for (MessageExt e : r.getMsgFoundList()) {
                    JSONObject o = new JSONObject();
                    o.put("offset", e.getQueueOffset());
                    o.put("keys", e.getKeys());
                    o.put("id", e.getMsgId());
                    found.add(o);
                }
            }
            if (r.getNextBeginOffset() <= at && there) break;
            if (r.getNextBeginOffset() <= at) throw new IllegalStateException("the scan of " + q + " does not get past " + at + ": " + r);
            at = r.getNextBeginOffset();
        }
        return found;
    }

    static Object litePull(JSONObject c) throws Exception {
        DefaultLitePullConsumer consumer = Clients.litePullConsumer(c.getString("group"));
        consumer.setInstanceName("lite" + System.nanoTime());
        consumer.subscribe(c.getString("topic"), c.containsKey("tags") ? c.getString("tags") : "*");
        consumer.start();
        List<Object> found = new ArrayList<>();
        try {
            long end = System.nanoTime() + (long) (c.getDoubleValue("seconds") * 1e9);
            while (found.size() < c.getIntValue("count", 1) && System.nanoTime() < end) for (MessageExt e : consumer.poll(100)) found.add(message(e));
            consumer.commitSync();
        } finally {
            consumer.shutdown();
        }
        return found;
    }
}
