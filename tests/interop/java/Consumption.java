// Since 5
import java.util.*;
import java.util.concurrent.*;
import org.apache.rocketmq.client.ClientConfig;
import org.apache.rocketmq.client.consumer.*;
import org.apache.rocketmq.client.consumer.listener.*;
import org.apache.rocketmq.client.consumer.store.ReadOffsetType;
import org.apache.rocketmq.client.exception.*;
import org.apache.rocketmq.client.impl.consumer.ProcessQueue;
import org.apache.rocketmq.client.producer.*;
import org.apache.rocketmq.client.trace.*;
import org.apache.rocketmq.client.utils.MessageUtil;
import org.apache.rocketmq.common.UtilAll;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.*;
import org.apache.rocketmq.remoting.RPCHook;
import org.apache.rocketmq.remoting.protocol.RemotingCommand;
import org.apache.rocketmq.remoting.protocol.header.PullMessageRequestHeader;

/** Filters, lite pull, flow control, partial acks, starting points, requests, namespaces and traces. Prints "=case what it saw". */
class Consumption implements Subject {
    static final int WAIT_S = 60;
    static final ConsumeConcurrentlyStatus OK = ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
    static DefaultMQProducer producer;

    public void run(String[] arguments) throws Exception {
        producer = configured(Clients.producer("java_producer"));
        producer.setSendMsgTimeout(WAIT_S * 1000);
        producer.start();
        for (String name : arguments) {
            try {
                Driver.say("=" + name + " " + Consumption.class.getDeclaredMethod(name).invoke(null));
            } catch (java.lang.reflect.InvocationTargetException error) {
                error.getCause().printStackTrace();
                Driver.say("=" + name + " " + error.getCause());
            }
        }
    }

    static <C extends ClientConfig> C configured(C client) {
        client.setInstanceName("shared");
        client.setPollNameServerInterval(1000);
        client.setHeartbeatBrokerInterval(1000);  // a lite pull consumer sends none at its start
        return Clients.patient(client);
    }

    /** Sends the bodies "from" to "to - 1", each with its number as the property n. The topic has one queue. */
    static MessageQueue fill(String topic, int from, int to) throws Exception {
        List<Message> batch = new ArrayList<>();
        for (int n = from; n < to; n++) {
            batch.add(new Message(topic, n % 2 == 0 ? "even" : "odd", String.valueOf(n).getBytes()));
            batch.get(n - from).putUserProperty("n", String.valueOf(n));
        }
        return producer.send(batch).getMessageQueue();
    }

    static DefaultMQPushConsumer push(String group, String topic) throws Exception {
        DefaultMQPushConsumer consumer = configured(Clients.pushConsumer(group));
        consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
        consumer.setConsumeThreadMin(1);
        consumer.setConsumeThreadMax(1);
        consumer.subscribe(topic, "*");
        return consumer;
    }

    static BlockingQueue<String> start(DefaultMQPushConsumer consumer, MessageListenerConcurrently then) throws Exception {
        BlockingQueue<String> seen = new LinkedBlockingQueue<>();
        consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
            messages.forEach(message -> seen.add(text(message) + "+".repeat(message.getReconsumeTimes())));
            context.setDelayLevelWhenNextConsume(1);
            return then.consumeMessage(messages, context);
        });
        consumer.start();
        return seen;
    }

    static String text(Message message) {
        return new String(message.getBody(), 0, Math.min(20, message.getBody().length)).trim();
    }

    static List<String> take(BlockingQueue<String> seen, int count) throws Exception {
        List<String> found = new ArrayList<>();
        while (found.size() < count) found.add(Objects.requireNonNull(seen.poll(WAIT_S, TimeUnit.SECONDS), "only " + found));
        return found;
    }

    static DefaultLitePullConsumer lite(String group) {
        return lite(group, null);
    }

    static DefaultLitePullConsumer lite(String group, RPCHook hook) {
        DefaultLitePullConsumer consumer = configured(Clients.litePullConsumer(group, hook));
        consumer.setAutoCommit(false);
        return consumer;
    }

    static List<String> poll(DefaultLitePullConsumer consumer, int count) {
        List<String> found = new ArrayList<>();
        for (int tries = 0; found.size() < count && tries < WAIT_S; tries++) consumer.poll(1000).forEach(each -> found.add(text(each)));
        return found;
    }

    static <T> T eventually(Callable<T> look, T wanted) throws Exception {
        for (int tries = 0; tries < WAIT_S * 10 && !wanted.equals(look.call()); tries++) Thread.sleep(100);
        return look.call();
    }

    static Object sql() throws Exception {
        fill("sql", 0, 1000);
        MessageSelector rare = MessageSelector.bySql("TAGS = 'odd' AND (n BETWEEN 2 AND 5 OR n > 998) AND other IS NULL");
        DefaultMQPushConsumer pushed = push("sql_push", "sql");
        pushed.subscribe("sql", rare);
        DefaultLitePullConsumer pulled = lite("sql_lite");
        pulled.subscribe("sql", rare);
        pulled.start();
        return List.of(take(start(pushed, (messages, context) -> OK), 3), poll(pulled, 3));
    }

    static Object badSql() throws Exception {
        DefaultMQPushConsumer consumer = push("sql_bad", "sql");
        consumer.setInstanceName("bad");
        consumer.subscribe("sql", MessageSelector.bySql("n == 1"));
        try {
            return start(consumer, (messages, context) -> OK);
        } catch (MQClientException error) {
            return error.getResponseCode();
        }
    }

    static Object liteSubscribe() throws Exception {
        MessageQueue queue = fill("subscribed", 0, 3);
        DefaultLitePullConsumer consumer = lite("subscribed");
        consumer.subscribe("subscribed", "*");
        consumer.start();
        List<String> first = poll(consumer, 3);
        consumer.commit();
        consumer.shutdown();
        fill("subscribed", 3, 5);
        DefaultLitePullConsumer next = lite("subscribed");
        next.subscribe("subscribed", "*");
        next.start();
        return List.of(first, poll(next, 2), next.committed(queue));
    }

    /** Java's seek cancels the pull task, which may still use up the new offset. A task that waits in a long poll cannot do that. */
    static class Pulls implements RPCHook {
        final BlockingQueue<String> offsets = new LinkedBlockingQueue<>();

        public void doBeforeRequest(String address, RemotingCommand request) {
            if (request.readCustomHeader() instanceof PullMessageRequestHeader)
                offsets.add(String.valueOf(((PullMessageRequestHeader) request.readCustomHeader()).getQueueOffset()));
        }

        public void doAfterResponse(String address, RemotingCommand request, RemotingCommand response) {}

        void awaitLongPoll(int end) throws Exception {
            while (!take(offsets, 1).contains(String.valueOf(end))) continue;
        }
    }

    static Object liteAssign() throws Exception {
        MessageQueue queue = fill("assigned", 0, 4);
        Pulls pulls = new Pulls();
        DefaultLitePullConsumer consumer = lite("assigned", pulls);
        consumer.setInstanceName("assigned");  // the shared instance would ignore the hook
        consumer.start();
        consumer.assign(consumer.fetchMessageQueues("assigned"));
        List<Object> seen = new ArrayList<>(List.of(poll(consumer, 4)));
        pulls.awaitLongPoll(4);
        consumer.seek(queue, 2);
        seen.add(poll(consumer, 2));
        pulls.awaitLongPoll(4);
        consumer.pause(List.of(queue));
        consumer.seekToBegin(queue);
        seen.add(consumer.poll(300));
        consumer.resume(List.of(queue));
        seen.add(poll(consumer, 4));
        consumer.commit(Map.of(queue, 3L), true);
        seen.add(eventually(() -> consumer.getOffsetStore().readOffset(queue, ReadOffsetType.READ_FROM_STORE), 3L));
        pulls.awaitLongPoll(4);
        consumer.seekToEnd(queue);
        fill("assigned", 4, 5);
        seen.add(poll(consumer, 1));
        seen.add(consumer.offsetForTimestamp(queue, 0L));
        return seen;
    }

    static Object suspend() throws Exception {
        fill("suspended", 0, 2);
        DefaultMQPushConsumer consumer = push("suspended", "suspended");
        consumer.suspend();
        BlockingQueue<String> seen = start(consumer, (messages, context) -> OK);
        String meanwhile = seen.poll(500, TimeUnit.MILLISECONDS);
        consumer.resume();
        return meanwhile + " " + take(seen, 2);
    }

    /** A blocked listener: the cache stops at its limit, plus one pull. Then all messages come. */
    static Object limited(String topic, int messages, int mebibytes, int cachedMax) throws Exception {
        Random random = new Random(1);
        for (int n = 0; n < 12; n++) {
            byte[] body = new byte[300_000];
            random.nextBytes(body);
            producer.send(new Message(topic, body));
        }
        DefaultMQPushConsumer consumer = push(topic, topic);
        consumer.setPullBatchSize(1);
        consumer.setPullThresholdForQueue(messages);
        consumer.setPullThresholdSizeForQueue(mebibytes);
        CompletableFuture<ConsumeConcurrentlyStatus> released = new CompletableFuture<>();
        BlockingQueue<String> seen = start(consumer, (batch, context) -> released.join());
        Collection<ProcessQueue> caches = consumer.getDefaultMQPushConsumerImpl().getRebalanceImpl().getProcessQueueTable().values();
        Callable<Long> cached = () -> caches.stream().mapToLong(cache -> cache.getMsgCount().get()).sum();
        eventually(cached, (long) cachedMax);
        Thread.sleep(200);
        long most = cached.call();
        released.complete(OK);
        return most + " " + take(seen, 12).size();
    }

    static Object byCount() throws Exception {
        return limited("counted", 2, 100, 3);
    }

    static Object bySize() throws Exception {
        return limited("sized", 1000, 1, 7);  // Java counts whole MiB
    }

    static Object partialAck() throws Exception {
        fill("partial", 0, 4);
        DefaultMQPushConsumer consumer = push("partial", "partial");
        consumer.setConsumeMessageBatchMaxSize(4);
        List<String> seen = take(start(consumer, (messages, context) -> {
            if (messages.get(0).getReconsumeTimes() == 0) context.setAckIndex(1);
            return OK;
        }), 6);
        Collections.sort(seen);
        return seen;
    }

    /** The first message of a new group. Brokers start it at 0 in a young queue, whatever it asks for. */
    static Object startingPoints() throws Exception {
        fill("start", 0, 2);
        Thread.sleep(1100);  // the time has whole seconds
        String between = UtilAll.timeMillisToHumanString3(System.currentTimeMillis());
        fill("start", 2, 4);
        List<BlockingQueue<String>> groups = new ArrayList<>();
        for (String where : List.of("FIRST_OFFSET", "TIMESTAMP", "LAST_OFFSET")) {
            DefaultMQPushConsumer consumer = push("start_" + where, "start");
            consumer.setConsumeFromWhere(ConsumeFromWhere.valueOf("CONSUME_FROM_" + where));
            consumer.setConsumeTimestamp(between);
            groups.add(start(consumer, (messages, context) -> OK));
            Map<MessageQueue, ?> held = consumer.getDefaultMQPushConsumerImpl().getRebalanceImpl().getProcessQueueTable();
            eventually(() -> held.keySet().stream().anyMatch(queue -> queue.getTopic().equals("start")), true);
        }
        fill("start", 4, 5);
        List<String> first = new ArrayList<>();
        for (BlockingQueue<String> seen : groups) first.addAll(take(seen, 1));
        return first;
    }

    static MessageListenerConcurrently replyingWith(DefaultMQProducer replier) {
        return (requests, context) -> {
            try {
                String body = text(requests.get(0));
                if (!body.equals("ignored")) replier.send(MessageUtil.createReplyMessage(requests.get(0), (body + "!").getBytes()));
            } catch (Exception error) {
                error.printStackTrace();
            }
            return OK;
        };
    }

    static Object requests() throws Exception {
        start(push("asked", "asked"), replyingWith(producer));
        MessageQueue queue = producer.fetchPublishMessageQueues("asked").get(0);
        MessageQueueSelector selector = (queues, message, argument) -> queues.get(0);
        BlockingQueue<String> replies = new LinkedBlockingQueue<>();
        RequestCallback callback = new RequestCallback() {
            public void onSuccess(Message reply) { if (reply != null) replies.add(text(reply)); }
            public void onException(Throwable error) { replies.add(error.toString()); }
        };
        long limit = WAIT_S * 1000;
        replies.add(text(producer.request(new Message("asked", "1".getBytes()), limit)));
        replies.add(text(producer.request(new Message("asked", "2".getBytes()), selector, null, limit)));
        replies.add(text(producer.request(new Message("asked", "3".getBytes()), queue, limit)));
        producer.request(new Message("asked", "4".getBytes()), callback, limit);
        producer.request(new Message("asked", "5".getBytes()), selector, null, callback, limit);
        producer.request(new Message("asked", "6".getBytes()), queue, callback, limit);
        Set<String> seen = new TreeSet<>();
        while (seen.size() < 6) seen.addAll(take(replies, 1));
        try {
            return producer.request(new Message("asked", "ignored".getBytes()), 1000);
        } catch (RequestTimeoutException error) {
            return seen + " timeout";
        }
    }

    static Object requestInNamespace() throws Exception {
        DefaultMQProducer asker = configured(Clients.producer("asker"));
        asker.setNamespace("ns");
        asker.start();
        DefaultMQPushConsumer consumer = configured(Clients.pushConsumer("asked"));
        consumer.setNamespace("ns");
        consumer.subscribe("asked", "*");
        start(consumer, replyingWith(asker));
        return text(asker.request(new Message("asked", "1".getBytes()), WAIT_S * 1000));
    }

    static Object namespaceV2() throws Exception {
        DefaultMQProducer sender = configured(Clients.producer("v2"));
        sender.setInstanceName("v2");
        sender.setNamespaceV2("other");
        sender.start();
        sender.send(new Message("v2", "plain".getBytes()));
        return take(start(push("v2", "v2"), (messages, context) -> OK), 1);
    }

    /** Python has sent "python" to the topic ns%traced, with the key k-python and a trace. Each message fails once here. */
    static Object namespaceAndTrace() throws Exception {
        DefaultMQProducer sender = configured(Clients.tracedProducer("java_sender"));
        sender.setNamespace("ns");
        sender.start();
        sender.send(new Message("traced", "tag", "k-java", "java".getBytes()));
        DefaultMQPushConsumer consumer = configured(Clients.tracedPushConsumer("java_taker"));
        consumer.setNamespace("ns");
        consumer.subscribe("traced", "*");
        Set<String> topics = new ConcurrentSkipListSet<>();
        List<String> seen = take(start(consumer, (messages, context) -> {
            topics.add(messages.get(0).getTopic());
            return messages.get(0).getReconsumeTimes() == 0 ? ConsumeConcurrentlyStatus.RECONSUME_LATER : OK;
        }), 4);
        Collections.sort(seen);
        eventually(() -> traces("k-java").size(), 5);
        eventually(() -> traces("k-python").size(), 7);
        return List.of(topics, seen, traces("k-python"));
    }

    static List<String> traces(String key) throws Exception {
        List<String> found = new ArrayList<>();
        try {
            for (MessageExt message : producer.queryMessage("RMQ_SYS_TRACE_TOPIC", key, 64, 0, Long.MAX_VALUE).getMessageList())
                for (TraceContext record : TraceDataEncoder.decoderFromTraceDataString(new String(message.getBody())))
                    if (key.equals(record.getTraceBeans().get(0).getKeys()))
                        found.add(record.getTraceType() + ":" + record.getGroupName() + ":" + record.isSuccess());
        } catch (MQClientException none) {
            return found;
        }
        Collections.sort(found);
        return found;
    }
}
