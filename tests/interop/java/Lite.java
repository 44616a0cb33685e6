// Since 5.5.0
import com.alibaba.fastjson2.JSON;
import com.google.common.hash.Hashing;
import io.netty.channel.ChannelHandlerContext;
import java.util.ArrayList;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import org.apache.rocketmq.client.ClientConfig;
import org.apache.rocketmq.client.consumer.PopResult;
import org.apache.rocketmq.client.impl.ClientRemotingProcessor;
import org.apache.rocketmq.client.impl.mqclient.MQClientAPIExt;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.common.lite.LiteSubscriptionAction;
import org.apache.rocketmq.common.lite.LiteSubscriptionDTO;
import org.apache.rocketmq.common.lite.OffsetOption;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageAccessor;
import org.apache.rocketmq.common.message.MessageExt;
import org.apache.rocketmq.remoting.netty.NettyClientConfig;
import org.apache.rocketmq.remoting.protocol.RemotingCommand;
import org.apache.rocketmq.remoting.protocol.header.AckMessageRequestHeader;
import org.apache.rocketmq.remoting.protocol.header.ChangeInvisibleTimeRequestHeader;
import org.apache.rocketmq.remoting.protocol.header.PopLiteMessageRequestHeader;

/** Lite topics through the calls that Apache's proxy uses, and through mqadmin. It prints what it saw as one JSON line. */
class Lite implements Subject {
    static final long TIMEOUT = 30_000;
    static final Map<String, Object> seen = new LinkedHashMap<>();
    static final CompletableFuture<Object> notice = new CompletableFuture<>();
    static final DefaultMQProducer producer = Clients.patientProducer("lite_sender");
    static String broker;
    static MQClientAPIExt api;

    public void run(String[] arguments) throws Exception {
        broker = arguments[0];
        start();
        consume();
        administer();
        takeOver();
        Driver.say(JSON.toJSONString(seen));
    }

    static void start() throws Exception {
        producer.start();
        api = new MQClientAPIExt(new ClientConfig(), new NettyClientConfig(), new ClientRemotingProcessor(null) {
            public RemotingCommand processRequest(ChannelHandlerContext context, RemotingCommand request) {
                notice.complete(request.getExtFields());
                return null;
            }
        }, null);
        api.start();
    }

    static void consume() throws Exception {
        send("a", "a0", "a1");
        send("other", "o0");
        subscribe("one", LiteSubscriptionAction.COMPLETE_ADD, null, "a", "b");
        List<MessageExt> first = pop("first", "one", 1);
        pop("while the first has no ack", "one", 0);
        ack(first.get(0));
        MessageExt second = pop("after the ack", "one", 1).get(0);
        ChangeInvisibleTimeRequestHeader change = new ChangeInvisibleTimeRequestHeader();
        change.setConsumerGroup("agents");
        change.setTopic("Chat");
        change.setQueueId(0);
        change.setOffset(second.getQueueOffset());
        change.setExtraInfo(second.getProperty("POP_CK"));
        change.setLiteTopic("a");
        change.setInvisibleTime(100L);
        api.changeInvisibleTimeAsync(broker, "broker-a", change, TIMEOUT).get();
        ack(pop("after a short invisible time", "one", 1).get(0));
        send("b", "b0");
        pop("a new lite topic", "one", 1);
        List<Integer> shards = new ArrayList<>();
        for (int i = 0; i < 50; i++) shards.add(Hashing.consistentHash(("session-" + i * 997).hashCode(), 24));
        seen.put("shards", shards);
    }

    static void administer() throws Exception {
        mqadmin("getBrokerLiteInfo", "-b", broker, "-d");
        mqadmin("getParentTopicInfo", "-p", "Chat");
        mqadmin("getLiteTopicInfo", "-p", "Chat", "-l", "a", "-s");
        mqadmin("getLiteClientInfo", "-p", "Chat", "-g", "agents", "-c", "one", "-s");
        mqadmin("getLiteGroupInfo", "-p", "Chat", "-g", "agents");
        mqadmin("triggerLiteDispatch", "-p", "Chat", "-g", "agents");
        seen.put("parent", api.getParentTopicInfo(broker, "Chat", TIMEOUT));
        seen.put("topic", api.getLiteTopicInfo(broker, "Chat", "a", TIMEOUT));
        seen.put("client", api.getLiteClientInfo(broker, "Chat", "agents", "one", TIMEOUT));
        seen.put("group", api.getLiteGroupInfo(broker, "agents", "b", 10, TIMEOUT));
    }

    static void takeOver() throws Exception {
        subscribe("two", LiteSubscriptionAction.PARTIAL_ADD, new OffsetOption(OffsetOption.Type.OFFSET, 1), "a");
        seen.put("notice", notice.get(TIMEOUT, TimeUnit.MILLISECONDS));
        pop("from offset 1", "two", 1);
    }

    static void send(String liteTopic, String... bodies) throws Exception {
        for (String body : bodies) {
            Message message = new Message("Chat", body.getBytes());
            MessageAccessor.setLiteTopic(message, liteTopic);
            producer.send(message);
        }
    }

    static void subscribe(String client, LiteSubscriptionAction action, OffsetOption option, String... names) throws Exception {
        LiteSubscriptionDTO entry = new LiteSubscriptionDTO().setAction(action).setClientId(client).setGroup("agents").setTopic("Chat");
        entry.setLiteTopicSet(Set.of(names));
        entry.setOffsetOption(option);
        api.syncLiteSubscriptionAsync(broker, entry, TIMEOUT).get();
    }

    /** Pops one message. It waits only if a message is expected. */
    static List<MessageExt> pop(String step, String client, int expected) throws Exception {
        PopLiteMessageRequestHeader header = new PopLiteMessageRequestHeader();
        header.setClientId(client);
        header.setConsumerGroup("agents");
        header.setTopic("Chat");
        header.setMaxMsgNum(1);
        header.setInvisibleTime(120_000);
        header.setPollTime(expected > 0 ? TIMEOUT : 1000);
        header.setBornTime(System.currentTimeMillis());
        PopResult result = api.popLiteMessageAsync(broker, "broker-a", header, 2 * TIMEOUT).get();
        List<MessageExt> found = result.getMsgFoundList() == null ? List.of() : result.getMsgFoundList();
        List<String> lines = new ArrayList<>();
        for (MessageExt m : found)
            lines.add(String.join(" ", new String(m.getBody()), m.getProperty("INNER_MULTI_DISPATCH"), "" + m.getQueueOffset(), "" + m.getReconsumeTimes()));
        seen.put(step, lines);
        return found;
    }

    static void ack(MessageExt message) throws Exception {
        AckMessageRequestHeader header = new AckMessageRequestHeader();
        header.setConsumerGroup("agents");
        header.setTopic("Chat");
        header.setQueueId(0);
        header.setOffset(message.getQueueOffset());
        header.setExtraInfo(message.getProperty("POP_CK"));
        header.setLiteTopic(message.getProperty("__LITE_TOPIC"));
        api.ackMessageAsync(broker, header, TIMEOUT).get();
    }

    static void mqadmin(String... words) throws Exception {
        seen.put(words[0], Mqadmin.output(words));
    }
}
