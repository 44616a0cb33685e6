import com.alibaba.fastjson2.JSON;
import com.alibaba.fastjson2.JSONObject;
import java.util.*;
import java.util.stream.Collectors;
import java.util.stream.IntStream;
import org.apache.rocketmq.client.consumer.*;
import org.apache.rocketmq.client.consumer.listener.*;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.MessageExt;
import org.apache.rocketmq.common.message.MessageQueue;

/** The consumers of `Calls`. The verb `assigned` counts the queues of the topic that one has begun to read. */
class ConsumerCalls {
    static ConsumeFromWhere start(JSONObject c) {
        return c.getBooleanValue("first") ? ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET : ConsumeFromWhere.CONSUME_FROM_LAST_OFFSET;
    }

    static MessageSelector selector(JSONObject c) {
        return c.getBooleanValue("sql") ? MessageSelector.bySql(c.getString("filter")) : MessageSelector.byTag(c.getString("filter"));
    }

    static List<Object> views(List<MessageExt> messages) {
        return messages == null ? List.of() : messages.stream().map(Calls::view).collect(Collectors.toList());
    }

    /** Its listener fails a message as often as the property `failures` says. */
    static class Push implements Calls.Target {
        final DefaultMQPushConsumer consumer;
        final String name;

        Push(JSONObject c) throws Exception {
            String kind = c.getString("kind");
            name = c.getString("client");
            consumer = Calls.addressed(Clients.pushConsumer(c.getString("group")), c);
            consumer.setConsumeFromWhere(start(c));
            if (c.getBooleanValue("sql")) consumer.subscribe(c.getString("topic"), selector(c));
            else consumer.subscribe(c.getString("topic"), c.getString("filter"));
            if (c.containsKey("retries")) consumer.setMaxReconsumeTimes(c.getIntValue("retries"));
            if (kind.equals("pop")) Release.leaveRebalanceToBroker(consumer);
            if (kind.equals("broadcast")) {
                Release.broadcast(consumer);
                consumer.setInstanceName(c.getString("instance"));  // it names the file of the offsets
            }
            if (kind.equals("orderly")) {
                consumer.registerMessageListener((MessageListenerOrderly) (batch, context) ->
                    hear(batch.get(0)) ? ConsumeOrderlyStatus.SUCCESS : ConsumeOrderlyStatus.SUSPEND_CURRENT_QUEUE_A_MOMENT);
            } else {
                consumer.registerMessageListener((MessageListenerConcurrently) (batch, context) ->
                    hear(batch.get(0)) ? ConsumeConcurrentlyStatus.CONSUME_SUCCESS : ConsumeConcurrentlyStatus.RECONSUME_LATER);
            }
            consumer.start();
        }

        boolean hear(MessageExt m) {
            Driver.say(JSON.toJSONString(Map.of("client", name, "message", Calls.view(m))));
            return m.getReconsumeTimes() >= Integer.parseInt(m.getProperties().getOrDefault("failures", "0"));
        }

        public Object call(String verb, JSONObject c) {
            switch (verb) {
                case "assigned":
                    Set<MessageQueue> queues = consumer.getDefaultMQPushConsumerImpl().getRebalanceImpl().getProcessQueueTable().keySet();
                    return queues.stream().filter(queue -> queue.getTopic().equals(c.getString("topic"))).count();
                case "close": consumer.shutdown(); return true;
                default: throw new IllegalArgumentException(verb);
            }
        }
    }

    /** The kind "bare" registers no topic, so its heartbeats have no subscription. */
    @SuppressWarnings("deprecation")
    static class Plain implements Calls.Target {
        static final int HOLD_MS = 500;
        final DefaultMQPullConsumer consumer;
        final MessageSelector selector;

        Plain(JSONObject c) throws Exception {
            selector = selector(c);
            consumer = Calls.addressed(Clients.pullConsumer(c.getString("group")), c);
            consumer.setBrokerSuspendMaxTimeMillis(HOLD_MS);
            if (c.getString("kind").equals("plain")) consumer.getRegisterTopics().add(c.getString("topic"));
            consumer.start();
        }

        public Object call(String verb, JSONObject c) throws Exception {
            MessageQueue queue = Calls.queue(c);
            long offset = c.getLongValue("offset");
            switch (verb) {
                case "pull": return view(consumer.pull(queue, selector, offset, c.getIntValue("count")));
                case "longPull": return view(consumer.pullBlockIfNotFound(queue, selector.getExpression(), offset, c.getIntValue("count")));
                case "commit":
                    consumer.updateConsumeOffset(queue, offset);
                    consumer.getOffsetStore().persist(queue);
                    return true;
                case "committed": return consumer.fetchConsumeOffset(queue, true);
                case "close": consumer.shutdown(); return true;
                default: throw new IllegalArgumentException(verb);
            }
        }

        static Object view(PullResult r) {
            return Map.of("status", r.getPullStatus().name(), "next", r.getNextBeginOffset(), "min", r.getMinOffset(),
                "max", r.getMaxOffset(), "messages", views(r.getMsgFoundList()));
        }
    }

    /** It commits only when it is told to, since the moment of an automatic commit depends on the machine's speed. */
    static class LitePull implements Calls.Target {
        static final int POLL_MS = 200;
        final DefaultLitePullConsumer consumer;
        final Set<MessageQueue> queues;
        volatile int assigned;

        LitePull(JSONObject c) throws Exception {
            queues = IntStream.range(0, c.getIntValue("queues")).mapToObj(id -> Calls.queue(c, id)).collect(Collectors.toSet());
            consumer = Calls.addressed(Clients.litePullConsumer(c.getString("group")), c);
            consumer.setConsumeFromWhere(start(c));
            consumer.setAutoCommit(false);
            if (c.getString("kind").equals("assign")) {
                consumer.assign(queues);
                assigned = queues.size();
            } else {
                if (c.getBooleanValue("sql")) consumer.subscribe(c.getString("topic"), selector(c));
                else consumer.subscribe(c.getString("topic"), c.getString("filter"));
                MessageQueueListener own = consumer.getMessageQueueListener();
                consumer.setMessageQueueListener((topic, all, mine) -> {
                    own.messageQueueChanged(topic, all, mine);
                    assigned = mine.size();
                });
            }
            consumer.start();
        }

        public Object call(String verb, JSONObject c) throws Exception {
            switch (verb) {
                case "assigned": return assigned;
                case "receive": return views(consumer.poll(POLL_MS));
                case "committed": return consumer.committed(Calls.queue(c));
                case "seek": consumer.seek(Calls.queue(c), c.getLongValue("offset")); return true;
                case "seekToEnd": consumer.seekToEnd(Calls.queue(c)); return true;
                case "commitPolled": consumer.commit(queues, true); return true;
                case "commit": consumer.commitSync(Map.of(Calls.queue(c), c.getLongValue("offset")), true); return true;
                case "close": consumer.shutdown(); return true;
                default: throw new IllegalArgumentException(verb);
            }
        }
    }
}
