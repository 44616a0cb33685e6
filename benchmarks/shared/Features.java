import java.nio.ByteBuffer;
import java.util.*;
import java.util.concurrent.*;
import java.util.concurrent.atomic.*;
import java.util.function.IntPredicate;
import org.apache.rocketmq.client.consumer.*;
import org.apache.rocketmq.client.consumer.listener.*;
import org.apache.rocketmq.client.impl.MQClientAPIImpl;
import org.apache.rocketmq.client.producer.*;
import org.apache.rocketmq.common.TopicConfig;
import org.apache.rocketmq.common.constant.ConsumeInitMode;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.*;
import org.apache.rocketmq.remoting.protocol.header.*;
import org.apache.rocketmq.remoting.protocol.route.BrokerData;

/**
 * The loads of features.py, as the scenario "features" of Bench. A round handles a fixed count of messages, and checks that count.
 * Each line of the standard input asks for one round: "sql COUNT", or backlog, orderly, timers, transactions or pop.
 */
public class Features {
    static final int QUEUES = 8, THREADS = 32, WAIT_MS = 120_000, DELAY_MS = 2000, INVISIBLE_MS = 10_000, CENTS = 100_000_000;
    static final String FILTER = "customer NOT IN ('test', 'demo') AND cents >= " + CENTS;
    static final ExecutorService POOL = Executors.newCachedThreadPool();
    static final Set<String> TOPICS = new HashSet<>();
    static DefaultMQProducer producer;
    static TransactionMQProducer transactional;
    static MQClientAPIImpl api;
    static BrokerData broker;

    /** `idleMs` of it are no work of the broker. */
    static final class Round {
        final Bench.Snap begin, end;
        final long messages, idleMs;

        Round(Bench.Snap begin, Bench.Snap end, long messages, long idleMs) {
            this.begin = begin;
            this.end = end;
            this.messages = messages;
            this.idleMs = idleMs;
        }
    }

    interface Work { void run(int worker) throws Exception; }

    static void run() {
        try {
            producer = Bench.producer();
            Bench.ensureTopic(producer, "probe");
            api = producer.getDefaultMQProducerImpl().getMqClientFactory().getMQClientAPIImpl();
            broker = api.getBrokerClusterInfo(WAIT_MS).getBrokerAddrTable().values().iterator().next();
            while (Bench.IN.hasNext()) measure(Bench.IN.next(), Bench.IN.nextInt());
        } catch (Throwable error) {
            error.printStackTrace();
            Runtime.getRuntime().halt(1);
        }
    }

    static void measure(String load, int count) throws Exception {
        Round r = round(load, topic(load, count), count);
        double seconds = (r.end.t - r.begin.t) / 1e9 - r.idleMs / 1e3;
        Bench.report(load, 1, r.begin, r.end, r.messages, null, ",\"rate\":" + Bench.f(r.messages / seconds));
    }

    static Round round(String load, String topic, int count) throws Exception {
        switch (load) {
            case "sql": case "backlog": case "orderly": return consume(topic, count, load);
            case "timers": return timers(topic, count);
            case "transactions": return transactions(topic, count);
            case "pop": return pop(topic, count);
            default: throw new IllegalArgumentException(load);
        }
    }

    /** Creates the load's topic. The loads that only read get a backlog. */
    static String topic(String load, int count) throws Exception {
        boolean reads = !load.equals("timers") && !load.equals("transactions");
        String topic = reads ? "backlog" + count : load;
        if (!TOPICS.add(topic)) return topic;
        api.createTopic(broker.selectBrokerAddr(), "TBW102", new TopicConfig(topic, QUEUES, QUEUES, 6), WAIT_MS);
        until("the route of " + topic, () -> Bench.stored(producer, topic) == 0);
        if (!reads) return topic;
        together(QUEUES, queue -> {
            List<Message> batch = new ArrayList<>();
            for (int n = queue; n < count; n += QUEUES) {
                Message message = numbered(topic, n);
                message.putUserProperty("customer", "c" + n);
                message.putUserProperty("cents", String.valueOf(selected(n) ? CENTS + n : n));
                batch.add(message);
                if (batch.size() == 100 || batch.size() * Bench.filler.length >= 1 << 20 || n + QUEUES >= count) {
                    stored(producer.send(batch, new MessageQueue(topic, broker.getBrokerName(), queue)));
                    batch = new ArrayList<>();
                }
            }
        });
        awaitTotal(topic, count);
        return topic;
    }

    /** From the first half message until the last committed one is in its queue. */
    static Round transactions(String topic, int count) throws Exception {
        if (transactional == null) {
            transactional = new TransactionMQProducer("bench_transactions");
            transactional.setNamesrvAddr(Bench.nameServers()[0]);
            transactional.setSendMsgTimeout(WAIT_MS);
            transactional.setCompressMsgBodyOverHowmuch(Integer.MAX_VALUE);
            transactional.setTransactionListener(new TransactionListener() {
                public LocalTransactionState executeLocalTransaction(Message m, Object o) { return LocalTransactionState.COMMIT_MESSAGE; }
                public LocalTransactionState checkLocalTransaction(MessageExt m) { return LocalTransactionState.COMMIT_MESSAGE; }
            });
            transactional.start();
        }
        long before = Bench.stored(producer, topic);
        AtomicInteger next = new AtomicInteger();
        Bench.Snap begin = new Bench.Snap();
        together(THREADS, worker -> {
            for (int n; (n = next.getAndIncrement()) < count; ) stored(transactional.sendMessageInTransaction(numbered(topic, n), null));
        });
        awaitTotal(topic, before + count);
        return new Round(begin, new Bench.Snap(), count, 0);
    }

    /** From the first send until the last timer is in its queue, without the delay. */
    static Round timers(String topic, int count) throws Exception {
        long before = Bench.stored(producer, topic);
        InFlight sends = new InFlight(256);
        Bench.Snap begin = new Bench.Snap();
        for (int n = 0; n < count; n++) {
            Message message = numbered(topic, n);
            message.setDelayTimeMs(DELAY_MS);
            sends.begin();
            producer.send(message, sends);
        }
        sends.finish();
        awaitTotal(topic, before + count);
        return new Round(begin, new Bench.Snap(), count, DELAY_MS);
    }

    /** A new group with one worker for each queue. A worker pops 32 messages and acks each, as a simple consumer does. */
    static Round pop(String topic, int count) throws Exception {
        String group = "bench_pop_" + System.nanoTime(), address = broker.selectBrokerAddr();
        Tally tally = new Tally(count, n -> true);
        Bench.Snap begin = new Bench.Snap();
        together(QUEUES, queue -> {
            InFlight acks = new InFlight(32);
            for (int left = (count - queue + QUEUES - 1) / QUEUES; left > 0; ) {
                for (MessageExt message : popOnce(topic, group, queue)) {
                    if (tally.add(message)) left--;
                    AckMessageRequestHeader header = new AckMessageRequestHeader();
                    header.setConsumerGroup(group);
                    header.setTopic(topic);
                    header.setQueueId(queue);
                    header.setOffset(message.getQueueOffset());
                    header.setExtraInfo(message.getProperty(MessageConst.PROPERTY_POP_CK));
                    acks.begin();
                    api.ackMessageAsync(address, WAIT_MS, acks, header);
                }
            }
            acks.finish();
        });
        Bench.Snap end = new Bench.Snap();
        tally.await();
        return new Round(begin, end, count, 0);
    }

    static List<MessageExt> popOnce(String topic, String group, int queue) throws Exception {
        PopMessageRequestHeader header = new PopMessageRequestHeader();
        header.setConsumerGroup(group);
        header.setTopic(topic);
        header.setQueueId(queue);
        header.setMaxMsgNums(32);
        header.setInvisibleTime(INVISIBLE_MS);
        header.setInitMode(ConsumeInitMode.MIN);
        header.setBornTime(System.currentTimeMillis());
        CompletableFuture<PopResult> result = new CompletableFuture<>();
        api.popMessageAsync(broker.getBrokerName(), broker.selectBrokerAddr(), header, WAIT_MS, new PopCallback() {
            public void onSuccess(PopResult found) { result.complete(found); }
            public void onException(Throwable error) { result.completeExceptionally(error); }
        });
        return result.get().getPopStatus() == PopStatus.FOUND ? result.get().getMsgFoundList() : List.of();
    }

    /** A new group's push consumer, from its first message to its last. The filter selects every second message, and those count. */
    static Round consume(String topic, int count, String load) throws Exception {
        boolean filtered = load.equals("sql");
        Tally tally = new Tally(count, n -> !filtered || selected(n));
        DefaultMQPushConsumer consumer = Bench.consumer("bench_c_" + System.nanoTime());
        consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
        consumer.subscribe(topic, filtered ? MessageSelector.bySql(FILTER) : MessageSelector.byTag("*"));
        if (!load.equals("orderly")) {
            consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
                messages.forEach(tally::add);
                return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
            });
        } else {
            AtomicLongArray next = new AtomicLongArray(QUEUES);
            consumer.registerMessageListener((MessageListenerOrderly) (messages, context) -> {
                for (MessageExt m : messages) {
                    if (m.getQueueOffset() != next.getAndIncrement(m.getQueueId())) tally.fail("out of order: " + m);
                    tally.add(m);
                }
                return ConsumeOrderlyStatus.SUCCESS;
            });
        }
        consumer.start();
        Bench.Snap end = tally.await();
        consumer.shutdown();
        return new Round(tally.first, end, tally.expected, 0);
    }

    /** Checks that exactly the wanted messages arrive. A repeated one counts once. */
    static final class Tally {
        final CompletableFuture<Bench.Snap> complete = new CompletableFuture<>();
        final BitSet seen = new BitSet();
        final IntPredicate wanted;
        final long expected;
        long arrived;
        Bench.Snap first;

        Tally(int count, IntPredicate wanted) {
            this.wanted = wanted;
            expected = java.util.stream.IntStream.range(0, count).filter(wanted).count();
        }

        synchronized boolean add(MessageExt message) {
            int n = ByteBuffer.wrap(message.getBody()).getInt();
            if (first == null) first = new Bench.Snap();
            if (!wanted.test(n)) fail("the filter has let message " + n + " pass");
            if (seen.get(n)) return false;
            seen.set(n);
            if (++arrived == expected) complete.complete(new Bench.Snap());
            return true;
        }

        void fail(String text) { complete.completeExceptionally(new IllegalStateException(text)); }

        Bench.Snap await() throws Exception {
            try {
                return complete.get(WAIT_MS, TimeUnit.MILLISECONDS);
            } catch (TimeoutException late) {
                throw new TimeoutException(arrived + " of " + expected + " messages have arrived");
            }
        }
    }

    /** Limits the open requests. `finish` waits for them, and throws if one has failed. */
    static final class InFlight implements SendCallback, AckCallback {
        final int limit;
        final Semaphore free;
        volatile Object failure;

        InFlight(int limit) { free = new Semaphore(this.limit = limit); }
        void begin() throws InterruptedException { free.acquire(); }
        void end(boolean ok, Object outcome) { if (!ok) failure = outcome; free.release(); }
        public void onSuccess(SendResult result) { end(result.getSendStatus() == SendStatus.SEND_OK, result); }
        public void onSuccess(AckResult result) { end(result.getStatus() == AckStatus.OK, result); }
        public void onException(Throwable error) { end(false, error); }

        void finish() throws InterruptedException {
            free.acquire(limit);
            if (failure != null) throw new IllegalStateException("a request has failed: " + failure);
        }
    }

    static boolean selected(int n) { return n / QUEUES % 2 == 0; }

    static Message numbered(String topic, int n) {
        Message message = Bench.message(topic);
        ByteBuffer.wrap(message.getBody()).putInt(n);
        return message;
    }

    static void stored(SendResult result) {
        if (result.getSendStatus() != SendStatus.SEND_OK) throw new IllegalStateException(result.toString());
    }

    static void awaitTotal(String topic, long total) throws Exception {
        long[] found = {0};
        until(total + " messages in " + topic, () -> (found[0] = Bench.stored(producer, topic)) >= total);
        if (found[0] != total) throw new IllegalStateException(topic + " has " + found[0] + " messages instead of " + total);
    }

    static void until(String what, Callable<Boolean> ready) throws Exception {
        for (long end = System.nanoTime() + WAIT_MS * 1_000_000L; !ready.call(); Thread.sleep(50)) {
            if (System.nanoTime() > end) throw new TimeoutException("waited in vain for " + what);
        }
    }

    static void together(int workers, Work work) throws Exception {
        List<Future<?>> running = new ArrayList<>();
        for (int k = 0; k < workers; k++) {
            int worker = k;
            running.add(POOL.submit(() -> { work.run(worker); return null; }));
        }
        for (Future<?> one : running) one.get(WAIT_MS, TimeUnit.MILLISECONDS);
    }
}
