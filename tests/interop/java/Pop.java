// Since 5
import java.util.*;
import java.util.concurrent.*;
import java.util.stream.Collectors;
import org.apache.rocketmq.client.consumer.*;
import org.apache.rocketmq.client.consumer.listener.*;
import org.apache.rocketmq.client.impl.MQClientAPIImpl;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.common.message.*;
import org.apache.rocketmq.remoting.protocol.RemotingCommand;
import org.apache.rocketmq.remoting.protocol.RequestCode;
import org.apache.rocketmq.remoting.protocol.header.*;
import org.apache.rocketmq.remoting.protocol.route.BrokerData;

/** Pop consumption with the official client. The topics exist. It prints one line "case: result" for each case. */
class Pop implements Subject {
    static final String GROUP = "java_pop";
    static final long WAIT = 30_000;
    static DefaultMQProducer producer;
    static MQClientAPIImpl api;
    static String broker, address;

    public void run(String[] arguments) throws Exception {
        producer = Clients.patientProducer("java_pop_producer");
        producer.start();
        api = producer.getDefaultMQProducerImpl().getMqClientFactory().getMQClientAPIImpl();
        BrokerData data = api.getTopicRouteInfoFromNameServer("Plain", WAIT).getBrokerDatas().get(0);
        broker = data.getBrokerName();
        address = data.selectBrokerAddr();
        plain();
        orderly();
        filtered();
        priorities();
        pushed();
    }

    static void plain() throws Exception {
        say("nothing to notify", hasMessage("Plain"));
        send("Plain", "a", "b", "c", "d");
        say("notified", hasMessage("Plain"));
        List<MessageExt> first = pop(request("Plain"), 4);
        say("popped", shown(first));
        say("ack", ack(first.get(0)));
        Answer batch = new Answer();
        api.batchAckMessageAsync(address, WAIT, batch, "Plain", GROUP, List.of(handle(first.get(1)), handle(first.get(3))));
        say("batch ack", batch.get().getStatus());
        say("change", change(first.get(2), 1000).getStatus());
        List<MessageExt> again = pop(request("Plain"), 1);
        say("again", shown(again));
        say("stale ack", ack(first.get(2)));
        again.get(0).getProperties().put(MessageConst.PROPERTY_POP_CK, change(again.get(0), 60_000).getExtraInfo());
        say("ack after a change", ack(again.get(0)));
    }

    static void orderly() throws Exception {
        send("Ordered", "a", "b", "c");
        PopMessageRequestHeader header = request("Ordered");
        header.setOrder(true);
        header.setMaxMsgNums(2);
        header.setAttemptId("one");
        pop(header, 2);
        List<MessageExt> first = pop(header, 2);
        say("same attempt", shown(first));
        header.setAttemptId("two");
        say("locked", once(header, 0).getPopStatus());
        ack(first.get(0));
        change(first.get(1), 500);
        say("in order", shown(pop(header, 2)));
    }

    static void filtered() throws Exception {
        send("Filtered", "a", "b", "c");
        PopMessageRequestHeader header = request("Filtered");
        header.setExpType("TAG");
        header.setExp("a || c");
        say("by tag", shown(pop(header, 2)));
        header.setConsumerGroup("java_pop_sql");
        header.setExpType("SQL92");
        header.setExp("TAGS = 'b'");
        say("by SQL92", shown(pop(header, 1)));
    }

    static void priorities() throws Exception {
        for (int priority : new int[] {1, 9, 0}) {
            Message message = new Message("Urgent", String.valueOf(priority).getBytes());
            message.setPriority(priority);
            producer.send(message);
        }
        Thread.sleep(500); // Apache's broker dispatches in the background
        say("by priority", shown(pop(request("Urgent"), 3)));
    }

    static void pushed() throws Exception {
        api.setMessageRequestMode(address, "Pushed", "java_pop_push", MessageRequestMode.POP, 0, WAIT);
        send("Pushed", "a", "b");
        BlockingQueue<MessageExt> seen = new LinkedBlockingQueue<>();
        DefaultMQPushConsumer consumer = Clients.pushConsumer("java_pop_push");
        consumer.setClientRebalance(false);
        consumer.subscribe("Pushed", "*");
        consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
            seen.addAll(messages);
            return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
        });
        consumer.start();
        say("push consumer pops", handle(seen.poll(60, TimeUnit.SECONDS)) != null && handle(seen.poll(60, TimeUnit.SECONDS)) != null);
    }

    static void send(String topic, String... bodies) throws Exception {
        for (String body : bodies) {
            producer.send(new Message(topic, body, body.getBytes()), new MessageQueue(topic, broker, 0));
        }
        Thread.sleep(200);
    }

    static PopMessageRequestHeader request(String topic) {
        PopMessageRequestHeader header = new PopMessageRequestHeader();
        header.setConsumerGroup(GROUP);
        header.setTopic(topic);
        header.setQueueId(-1);
        header.setMaxMsgNums(32);
        header.setInvisibleTime(120_000);
        return header;
    }

    static List<MessageExt> pop(PopMessageRequestHeader header, int count) throws Exception {
        List<MessageExt> found = new ArrayList<>();
        for (int tries = 0; tries < 20 && found.size() < count; tries++) {
            PopResult result = once(header, 2000);
            if (result.getPopStatus() == PopStatus.FOUND) {
                found.addAll(result.getMsgFoundList());
            }
        }
        return found;
    }

    static PopResult once(PopMessageRequestHeader header, long pollMs) throws Exception {
        CompletableFuture<PopResult> result = new CompletableFuture<>();
        header.setPollTime(pollMs);
        api.popMessageAsync(broker, address, header, WAIT, new PopCallback() {
            public void onSuccess(PopResult found) { result.complete(found); }
            public void onException(Throwable error) { result.completeExceptionally(error); }
        });
        return result.get();
    }

    static class Answer extends CompletableFuture<AckResult> implements AckCallback {
        public void onSuccess(AckResult result) { complete(result); }
        public void onException(Throwable error) { completeExceptionally(error); }
    }

    static AckStatus ack(MessageExt message) throws Exception {
        AckMessageRequestHeader header = new AckMessageRequestHeader();
        header.setConsumerGroup(GROUP);
        header.setTopic(realTopic(message));
        header.setQueueId(message.getQueueId());
        header.setOffset(message.getQueueOffset());
        header.setExtraInfo(handle(message));
        Answer answer = new Answer();
        api.ackMessageAsync(address, WAIT, answer, header);
        return answer.get().getStatus();
    }

    static AckResult change(MessageExt message, long invisibleMs) throws Exception {
        ChangeInvisibleTimeRequestHeader header = new ChangeInvisibleTimeRequestHeader();
        header.setConsumerGroup(GROUP);
        header.setTopic(realTopic(message));
        header.setQueueId(message.getQueueId());
        header.setOffset(message.getQueueOffset());
        header.setExtraInfo(handle(message));
        header.setInvisibleTime(invisibleMs);
        Answer answer = new Answer();
        api.changeInvisibleTimeAsync(broker, address, header, WAIT, answer);
        return answer.get();
    }

    static String hasMessage(String topic) throws Exception {
        NotificationRequestHeader header = new NotificationRequestHeader();
        header.setConsumerGroup(GROUP);
        header.setTopic(topic);
        header.setQueueId(-1);
        RemotingCommand request = RemotingCommand.createRequestCommand(RequestCode.NOTIFICATION, header);
        return api.getRemotingClient().invokeSync(address, request, WAIT).getExtFields().get("hasMsg");
    }

    static String handle(MessageExt message) { return message.getProperty(MessageConst.PROPERTY_POP_CK); }

    static String realTopic(MessageExt message) { return ExtraInfoUtil.getRealTopic(ExtraInfoUtil.split(handle(message)), message.getTopic(), GROUP); }

    static String shown(List<MessageExt> messages) {
        return messages.stream().map(one -> new String(one.getBody()) + "/" + one.getReconsumeTimes()).collect(Collectors.joining(" "));
    }

    static void say(String name, Object result) { Driver.say("> " + name + ": " + result); }
}
