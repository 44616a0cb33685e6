import com.alibaba.fastjson2.JSONArray;
import com.alibaba.fastjson2.JSONObject;
import java.util.ArrayList;
import java.util.Collections;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.ConsumeOrderlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.consumer.listener.MessageListenerOrderly;
import org.apache.rocketmq.client.consumer.rebalance.AllocateMessageQueueAveragely;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.MessageExt;

/** The commands for push consumers. */
class Members {
    static final Map<String, Member> members = new HashMap<>();

    /** A push consumer and all it received. */
    static final class Member {
        DefaultMQPushConsumer consumer;
        final List<JSONObject> received = Collections.synchronizedList(new ArrayList<>());
        final Set<String> failing = ConcurrentHashMap.newKeySet();
        boolean fails(MessageExt e) { return e.getKeys() != null && failing.contains(e.getKeys()); }
        boolean keysOnly;                                                   // for long runs: remember keys and times and nothing else
        final List<Object> keys = Collections.synchronizedList(new ArrayList<>());
        final List<Object> arrivals = Collections.synchronizedList(new ArrayList<>());
        long sleepMs;                                                       // a listener that takes its time

        void keep(MessageExt e) {
            if (keysOnly) { keys.add(e.getKeys()); arrivals.add(new Object[] {e.getKeys(), System.currentTimeMillis(), e.getQueueId(), e.getQueueOffset()}); }
            else received.add(Reading.message(e));
            if (sleepMs > 0) try { Thread.sleep(sleepMs); } catch (InterruptedException x) { }
        }
    }

    static Object subscribe(JSONObject c) throws Exception {
        Member m = new Member();
        m.keysOnly = c.getBooleanValue("keys_only");
        m.sleepMs = c.getLongValue("sleep_ms");
        DefaultMQPushConsumer consumer = Clients.pushConsumer(c.getString("group"));
        if (!c.getBooleanValue("defaults")) {
            // A rebalance skips its heartbeat while another is under way, and pulls are refused until the next.
            consumer.setHeartbeatBrokerInterval(5000);
            consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
        }
        m.consumer = consumer;
        consumer.setInstanceName(c.getString("member") + System.nanoTime());
        if (c.containsKey("instance")) consumer.setInstanceName(c.getString("instance"));
        consumer.setAllocateMessageQueueStrategy(new AllocateMessageQueueAveragely());
        if (c.getBooleanValue("broadcasting")) Release.broadcast(consumer);
        if (c.containsKey("max_reconsume")) consumer.setMaxReconsumeTimes(c.getIntValue("max_reconsume"));
        if (c.containsKey("threads")) { consumer.setConsumeThreadMin(c.getIntValue("threads")); consumer.setConsumeThreadMax(c.getIntValue("threads")); }
        if (c.containsKey("suspend_ms")) consumer.setSuspendCurrentQueueTimeMillis(c.getIntValue("suspend_ms"));
        if (c.containsKey("poll")) consumer.setPollNameServerInterval(c.getIntValue("poll"));
        if (c.containsKey("api_timeout")) consumer.setMqClientApiTimeout(c.getIntValue("api_timeout"));
        if (c.getBooleanValue("server_rebalance")) Release.leaveRebalanceToBroker(consumer);
        if (c.containsKey("cache")) consumer.setPullThresholdForQueue(c.getIntValue("cache"));
        consumer.subscribe(c.getString("topic"), c.containsKey("tags") ? c.getString("tags") : "*");
        JSONArray failing = c.getJSONArray("failing");
        if (failing != null) for (Object k : failing) m.failing.add(String.valueOf(k));
        int level = c.getIntValue("retry_level", 0);
        if (c.getBooleanValue("orderly")) {
            consumer.registerMessageListener((MessageListenerOrderly) (messages, context) -> {
                for (MessageExt e : messages) m.keep(e);
                for (MessageExt e : messages) if (m.fails(e)) return ConsumeOrderlyStatus.SUSPEND_CURRENT_QUEUE_A_MOMENT;
                return ConsumeOrderlyStatus.SUCCESS;
            });
        } else {
            consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
                for (MessageExt e : messages) m.keep(e);
                context.setDelayLevelWhenNextConsume(level);
                for (MessageExt e : messages) if (m.fails(e)) return ConsumeConcurrentlyStatus.RECONSUME_LATER;
                return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
            });
        }
        consumer.start();
        members.put(c.getString("member"), m);
        return true;
    }

    /** The messages that a member received since the last call; waits until `count` have come in all or `seconds` passed. */
    static Object received(JSONObject c) throws Exception {
        Member m = members.get(c.getString("member"));
        int count = c.getIntValue("count", 1);
        long end = System.nanoTime() + (long) (c.getDoubleValue("seconds") * 1e9);
        while (m.received.size() + m.keys.size() < count && System.nanoTime() < end) Thread.sleep(5);
        if (c.getBooleanValue("heal")) m.failing.clear();
        List<?> all = m.keysOnly ? m.keys : m.received;
        synchronized (all) { return new ArrayList<>(all); }
    }

    /** For a member with `keys_only`: [key, time, queue, offset] of everything since `from`, in the order of arrival. */
    static Object arrivals(JSONObject c) {
        List<Object> all = members.get(c.getString("member")).arrivals;
        synchronized (all) { return new ArrayList<>(all.subList(Math.min(c.getIntValue("from"), all.size()), all.size())); }
    }

    /** With `await_ms`, running listeners end first. Else the last commit may lack messages that `received` has returned. */
    static Object stop(JSONObject c) {
        Member m = members.remove(c.getString("member"));
        if (m == null) return true;
        m.consumer.setAwaitTerminationMillisWhenShutdown(c.getIntValue("await_ms", 0));
        m.consumer.shutdown();
        return true;
    }
}
