// Since 5
import com.alibaba.fastjson2.JSONObject;
import java.util.*;
import java.util.function.Function;
import org.apache.rocketmq.common.TopicConfig;
import org.apache.rocketmq.common.message.MessageQueue;
import org.apache.rocketmq.common.message.MessageRequestMode;
import org.apache.rocketmq.remoting.protocol.route.QueueData;
import org.apache.rocketmq.remoting.protocol.subscription.SubscriptionGroupConfig;
import org.apache.rocketmq.tools.admin.DefaultMQAdminExt;

/** The operator of `Calls`, for a cluster with one broker group. */
class AdminCalls implements Calls.Target {
    static final int WAIT_MS = 30_000;
    final DefaultMQAdminExt admin = Clients.patient(new DefaultMQAdminExt(WAIT_MS));
    final String nameServer, broker;

    AdminCalls(String nameServer) throws Exception {
        this.nameServer = nameServer;
        admin.setNamesrvAddr(nameServer);
        admin.start();
        broker = admin.examineBrokerClusterInfo().getBrokerAddrTable().get("broker-a").selectBrokerAddr();
    }

    public Object call(String verb, JSONObject c) throws Exception {
        String topic = c.getString("topic"), group = c.getString("group");
        switch (verb) {
            case "route":
                QueueData queues = admin.examineTopicRouteInfo(topic).getQueueDatas().get(0);
                return List.of(queues.getReadQueueNums(), queues.getPerm());
            case "stored": return byQueue(admin.examineTopicStats(broker, topic).getOffsetTable(), ends -> ends.getMaxOffset());
            case "progress":
                return byQueue(admin.examineConsumeStats(broker, group, topic, WAIT_MS).getOffsetTable(), one -> one.getConsumerOffset());
            case "members": return admin.examineConsumerConnectionInfo(group, broker).getConnectionSet().size();
            case "reset": return byQueue(admin.resetOffsetByTimestamp(topic, group, c.getLongValue("time"), true), offset -> offset);
            case "topic": admin.createAndUpdateTopicConfig(broker, topic(c)); return true;
            case "group": admin.createAndUpdateSubscriptionGroupConfig(broker, group(c)); return true;
            case "popMode": admin.setMessageRequestMode(broker, topic, group, MessageRequestMode.POP, 0, WAIT_MS); return true;
            case "setOffset": admin.updateConsumeOffset(broker, group, Calls.queue(c), c.getLongValue("offset")); return true;
            case "resetQueue": admin.resetOffsetByQueueId(broker, group, topic, c.getIntValue("queue"), c.getLongValue("offset")); return true;
            case "clone": admin.cloneGroupOffset(group, c.getString("copy"), topic, true); return true;
            case "deleteGroup": admin.deleteSubscriptionGroup(broker, group, c.getBooleanValue("offsets")); return true;
            case "deleteTopic":
                admin.deleteTopicInBroker(Set.of(broker), topic);
                admin.deleteTopicInNameServer(Set.of(nameServer), topic);
                return true;
            default: throw new IllegalArgumentException(verb);
        }
    }

    static TopicConfig topic(JSONObject c) {
        TopicConfig topic = new TopicConfig(c.getString("topic"), c.getIntValue("queues"), c.getIntValue("queues"), c.getIntValue("perm"));
        if (c.containsKey("type")) topic.setAttributes(new HashMap<>(Map.of("+message.type", c.getString("type"))));
        return topic;
    }

    static SubscriptionGroupConfig group(JSONObject c) {
        SubscriptionGroupConfig group = new SubscriptionGroupConfig();
        group.setGroupName(c.getString("group"));
        group.setConsumeEnable(c.getBooleanValue("enabled", true));
        group.setConsumeMessageOrderly(c.getBooleanValue("orderly"));
        if (c.containsKey("retries")) group.setRetryMaxTimes(c.getIntValue("retries"));
        return group;
    }

    static <V> Object byQueue(Map<MessageQueue, V> table, Function<V, Long> value) {
        Map<String, Long> found = new TreeMap<>();
        table.forEach((queue, entry) -> found.put(String.valueOf(queue.getQueueId()), value.apply(entry)));
        return found;
    }
}
