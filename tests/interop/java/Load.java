import com.alibaba.fastjson2.JSONObject;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Semaphore;
import java.util.concurrent.atomic.AtomicInteger;
import org.apache.rocketmq.client.hook.SendMessageContext;
import org.apache.rocketmq.client.hook.SendMessageHook;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.client.producer.SendCallback;
import org.apache.rocketmq.client.producer.SendResult;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageClientIDSetter;

/** The commands for load that goes on while brokers die. Each answer is kept, with the times of the call and of the answer. */
class Load {
    static volatile boolean loading;
    static final List<Thread> loaders = new ArrayList<>();
    static List<JSONObject> answers = new ArrayList<>();
    static final Object answersLock = new Object();
    static final AtomicInteger failures = new AtomicInteger();

    static void keep(SendResult r, String key, long began) {
        JSONObject o = Sending.result(r);
        o.put("key", key);
        o.put("began", began);
        o.put("ended", System.currentTimeMillis());
        synchronized (answersLock) { answers.add(o); }
    }

    /** Starts `threads` synchronous senders, or else one sender with `inflight` messages in flight. `insist`: see sendUntilStored. */
    static Object load(JSONObject c) throws Exception {
        DefaultMQProducer p = Sending.producer(c);
        p.setRetryTimesWhenSendAsyncFailed(0);
        failures.set(0);
        loading = true;
        String topic = c.getString("topic");
        String prefix = c.containsKey("prefix") ? c.getString("prefix") : "m";
        byte[] padding = new byte[c.getIntValue("size", 200)];
        new java.util.Random(1).nextBytes(padding);                         // does not shrink when the client compresses it
        long pause = c.getLongValue("pause_us", 400) * 1000;
        int threads = c.getIntValue("threads", 0);
        Semaphore inFlight = new Semaphore(c.getIntValue("inflight", 64));
        boolean insists = c.getBooleanValue("insist");
        if (insists) p.getDefaultMQProducerImpl().registerSendMessageHook(new Attempts());
        loaders.clear();
        for (int t = 0; t < Math.max(1, threads); t++) {
            String mine = threads > 0 ? prefix + "-" + t : prefix;
            Thread loader = new Thread(() -> {
                for (int i = 0; loading; i++) {
                    String key = mine + "-" + i;
                    Message m = new Message(topic, "tag" + i % 4, key, padding);
                    m.putUserProperty("traceId", "t-" + key);
                    java.util.concurrent.locks.LockSupport.parkNanos(pause);
                    try {
                        if (threads > 0) {
                            long began = System.currentTimeMillis();
                            keep(insists ? sendUntilStored(p, m) : p.send(m), key, began);
                        } else {
                            loadOne(p, m, key, inFlight);
                        }
                    } catch (Throwable e) {
                        failures.incrementAndGet();
                        try { Thread.sleep(5); } catch (InterruptedException x) { return; }
                    }
                }
            });
            loader.setDaemon(true);
            loader.start();
            loaders.add(loader);
        }
        return true;
    }

    /** Sends the same message again after each failure, as an application does that must not lose it. It keeps its UNIQ_KEY. */
    static SendResult sendUntilStored(DefaultMQProducer p, Message m) throws Exception {
        while (true) {
            try {
                return p.send(m);
            } catch (Exception e) {
                if (!loading) throw e;
                failures.incrementAndGet();
                Thread.sleep(5);
            }
        }
    }

    /** Counts the requests for each UNIQ_KEY, the client's own retries too. */
    static final class Attempts implements SendMessageHook {
        static final Map<String, Integer> counts = new ConcurrentHashMap<>();
        public String hookName() { return "attempts"; }
        public void sendMessageBefore(SendMessageContext c) { counts.merge(MessageClientIDSetter.getUniqID(c.getMessage()), 1, Integer::sum); }
        public void sendMessageAfter(SendMessageContext c) { }
    }

    static void loadOne(DefaultMQProducer p, Message m, String key, Semaphore inFlight) throws Exception {
        inFlight.acquire();
        long began = System.currentTimeMillis();
        try {
            p.send(m, new SendCallback() {
                public void onSuccess(SendResult r) { inFlight.release(); keep(r, key, began); }
                public void onException(Throwable e) { inFlight.release(); failures.incrementAndGet(); }
            });
        } catch (Throwable e) {
            inFlight.release();
            throw e;
        }
    }

    /** All answers since the last call. */
    static Object answers() {
        synchronized (answersLock) { List<JSONObject> all = answers; answers = new ArrayList<>(); return all; }
    }

    static Object loadStop() throws Exception {
        loading = false;
        for (Thread t : loaders) t.join(20000);
        Thread.sleep(200);
        JSONObject o = new JSONObject();
        o.put("answers", answers());
        o.put("failures", failures.get());
        o.put("attempts", Attempts.counts);
        return o;
    }
}
