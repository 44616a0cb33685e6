import java.nio.ByteBuffer;
import java.nio.file.Files;
import java.nio.file.Paths;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Random;
import java.util.Scanner;
import java.util.concurrent.Semaphore;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.atomic.AtomicLong;
import java.util.concurrent.atomic.AtomicLongArray;
import java.util.concurrent.atomic.LongAdder;
import java.util.concurrent.locks.LockSupport;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.client.producer.SendCallback;
import org.apache.rocketmq.client.producer.SendResult;
import org.apache.rocketmq.client.producer.SendStatus;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageExt;
import org.apache.rocketmq.common.message.MessageQueue;

/**
 * Load generator for any server that speaks the RocketMQ remoting protocol, through the official Java client.
 * One JSON line per measured window. Options (all "--name value"):
 *   --ns HOST:PORT      name server                      --topic NAME       default bench_<scenario>_<body>
 *   --scenario sync|async|oneway|batch|paced|fill|consume|e2e|trace|features (see Features.java)|shop (see Shop.java)
 *   --body BYTES (1024) --threads N (1) --inflight N (256) --batch N (32) --rate N (1000, e2e and paced; oneway: unpaced unless given)
 *   --warm S (3) --secs S (6) --runs N (3) --count N (200000, fill/consume)
 *   --pids name=PID+PID,name=PID     processes whose CPU time and RSS are recorded; a name such as broker.master is a part of broker
 *   --label TEXT        copied to the output             --poll MS          client's route poll interval
 *   --ns A,B            two clusters take turns, a window each            --millis MS        length of a window, instead of --secs
 *   --turns 1           each line of the standard input asks for a window of that many ms; between the windows nothing is sent.
 *                       Options may follow the number, such as "--rate 500". They hold from that window on.
 * A message has one of four tags, a key of its own, and user properties with values of their own:
 *   --properties N (1)  --chinese 1   Chinese tags       --tagged 0         a bare body instead
 */
public class Bench {
    static final Map<String, String> O = new java.util.concurrent.ConcurrentHashMap<>();
    static String s(String k, String d) { return O.getOrDefault(k, d); }
    static int i(String k, int d) { return O.containsKey(k) ? Integer.parseInt(O.get(k)) : d; }

    static final class Hist {                     // log-linear, 64 steps per power of two (error < 1.6 %)
        final AtomicLongArray a = new AtomicLongArray(4096);
        final LongAdder n = new LongAdder();
        volatile long max;
        void add(long v) {
            if (v < 0) v = 0;
            int k;
            if (v < 64) k = (int) v;
            else { int e = 63 - Long.numberOfLeadingZeros(v); k = (e - 5) * 64 + (int) ((v >>> (e - 6)) & 63); }
            a.incrementAndGet(Math.min(k, 4095));
            n.increment();
            if (v > max) max = v;
        }
        double us(double q) {
            long t = n.sum(), c = 0;
            if (t == 0) return -1;
            long need = (long) Math.ceil(t * q);
            for (int k = 0; k < 4096; k++) {
                c += a.get(k);
                if (c >= need) {
                    if (k < 64) return k / 1000.0;
                    int e = k / 64 + 5; long sub = k % 64;
                    return ((1L << e) + ((sub + 1) << (e - 6))) / 1000.0;
                }
            }
            return max / 1000.0;
        }
    }

    static final LongAdder OK = new LongAdder(), ERR = new LongAdder(), NOTOK = new LongAdder(), SENT = new LongAdder();
    static volatile Hist hist = new Hist();
    static volatile boolean stop;
    static final Map<String, AtomicLong> errs = new java.util.concurrent.ConcurrentHashMap<>();

    static void err(Throwable t) {
        ERR.increment();
        String m = t.getClass().getSimpleName() + ":" + String.valueOf(t.getMessage());
        m = m.replaceAll("[^A-Za-z0-9 _:\\[\\]]", " ").replaceAll("[0-9]+", "#");
        if (m.length() > 70) m = m.substring(0, 70);
        errs.computeIfAbsent(m, k -> new AtomicLong()).incrementAndGet();
    }

    // ---- /proc
    static final Map<String, List<String>> PIDS = new LinkedHashMap<>();
    static double cpu(List<String> pids) {
        double t = 0;
        for (String p : pids) {
            try {
                String x = new String(Files.readAllBytes(Paths.get("/proc/" + p + "/stat")));
                String[] f = x.substring(x.lastIndexOf(')') + 2).split(" ");
                t += (Long.parseLong(f[11]) + Long.parseLong(f[12])) / 100.0;
            } catch (Exception e) { return Double.NaN; }
        }
        return t;
    }
    static double rssMb(List<String> pids, String key) {
        double t = 0;
        for (String p : pids) {
            try {
                for (String l : Files.readAllLines(Paths.get("/proc/" + p + "/status")))
                    if (l.startsWith(key)) t += Long.parseLong(l.replaceAll("[^0-9]", "")) / 1024.0;
            } catch (Exception e) { return Double.NaN; }
        }
        return t;
    }
    static double machine() {                      // CPU seconds used by everything on this machine, steal included
        try {
            String[] f = Files.readAllLines(Paths.get("/proc/stat")).get(0).trim().split("\\s+");
            double t = 0;
            for (int k = 1; k <= 8; k++) if (k != 4 && k != 5) t += Long.parseLong(f[k]);
            return t / 100.0;
        } catch (Exception e) { return Double.NaN; }
    }
    static final class Snap {
        final long t = System.nanoTime();
        final Map<String, Double> c = new LinkedHashMap<>();
        final double busy = machine();
        Snap() { for (Map.Entry<String, List<String>> e : PIDS.entrySet()) c.put(e.getKey(), cpu(e.getValue())); }
    }
    static String f(double d) { return Double.isNaN(d) ? "null" : String.format(Locale.ROOT, Math.abs(d) < 100 ? "%.2f" : "%.0f", d); }

    static void report(String scen, int run, Snap a, Snap b, long n, Hist h, String extra) {
        double secs = (b.t - a.t) / 1e9;
        StringBuilder o = new StringBuilder("{\"label\":\"" + s("label", "") + "\",\"scenario\":\"" + scen + "\",\"body\":" + i("body", 1024)
            + ",\"threads\":" + i("threads", 1) + ",\"inflight\":" + i("inflight", 256) + ",\"run\":" + run
            + ",\"secs\":" + f(secs) + ",\"msgs\":" + n + ",\"per_s\":" + f(n / secs));
        if (h != null && h.n.sum() > 0)
            o.append(",\"p50_us\":" + f(h.us(.5)) + ",\"p99_us\":" + f(h.us(.99)) + ",\"p999_us\":" + f(h.us(.999)) + ",\"max_us\":" + f(h.max / 1000.0));
        double other = b.busy - a.busy;
        for (String k : PIDS.keySet()) if (!k.contains(".")) other -= b.c.get(k) - a.c.get(k);
        o.append(",\"cpu_s_other\":" + f(other));
        for (String k : PIDS.keySet()) {
            double d = b.c.get(k) - a.c.get(k);
            o.append(",\"cpu_s_" + k + "\":" + f(d) + ",\"cpu_us_per_msg_" + k + "\":" + f(n == 0 ? Double.NaN : d * 1e6 / n) + ",\"rss_mb_" + k + "\":" + f(rssMb(PIDS.get(k), "VmRSS:")) + ",\"anon_mb_" + k + "\":" + f(rssMb(PIDS.get(k), "RssAnon:")));
        }
        o.append(",\"err\":" + ERR.sum() + ",\"notok\":" + NOTOK.sum());
        if (!errs.isEmpty()) {
            o.append(",\"errs\":{");
            int c = 0;
            for (Map.Entry<String, AtomicLong> e : errs.entrySet()) { if (c++ > 0) o.append(','); o.append('"' + e.getKey() + "\":" + e.getValue()); if (c == 4) break; }
            o.append('}');
        }
        o.append(extra).append('}');
        System.out.println(o);
        System.out.flush();
    }

    static volatile int turn;                      // which cluster is in use
    static String[] nameServers() { return s("ns", "127.0.0.1:9876").split(","); }
    static void takeTurn(int run) { turn = (run - 1) % nameServers().length; }

    // ---- windows
    static final int RAMP_MS = 500;                // not measured: after a stop, Apache is slower at first
    static final Scanner IN = new Scanner(System.in);
    static final Object GATE = new Object();
    static final AtomicInteger RESTING = new AtomicInteger();
    static volatile boolean resting;
    static volatile long paceStart = System.nanoTime();
    static long windowMs;
    static boolean inTurns() { return i("turns", 0) != 0; }

    /** Waits until this window may begin. False if there is none. */
    static boolean beginWindow(int run) throws Exception {
        takeTurn(run);
        ERR.reset(); NOTOK.reset(); errs.clear();
        windowMs = i("millis", 1000 * i("secs", 6));
        if (!inTurns()) return run <= i("runs", 3);
        if (!IN.hasNextLine()) return false;
        String[] words = IN.nextLine().split(" ");
        windowMs = Long.parseLong(words[0]);
        for (int k = 1; k + 1 < words.length; k += 2) O.put(words[k].substring(2), words[k + 1]);
        SENT.reset();
        paceStart = System.nanoTime();
        synchronized (GATE) { resting = false; GATE.notifyAll(); }
        Thread.sleep(RAMP_MS);
        return true;
    }
    /** In turns, waits until all senders rest. */
    static void endWindow(int senders) throws Exception {
        resting = inTurns();
        while (resting && RESTING.get() < senders) Thread.sleep(1);
    }
    static void awaitWindow() throws InterruptedException {
        if (!resting) return;
        synchronized (GATE) {
            RESTING.incrementAndGet();
            while (resting) GATE.wait();
            RESTING.decrementAndGet();
        }
    }
    /** Waits until the next message of a paced load is due, and returns that time. */
    static long due() {
        long at = paceStart + (long) (SENT.sum() * 1e9 / i("rate", 1000));
        for (long w; (w = at - System.nanoTime()) > 0; ) LockSupport.parkNanos(w);
        return at;
    }

    // ---- messages
    static final AtomicLong NUMBER = new AtomicLong(ProcessHandle.current().pid() % 1000 * 1_000_000_000L);
    static String[] tags, propertyNames;           // no tags: bare messages
    static byte[] filler;

    static void chooseMessages() {
        String[] chinese = {"\u5df2\u521b\u5efa", "\u5df2\u652f\u4ed8", "\u5df2\u53d1\u8d27", "\u5df2\u5b8c\u6210"};
        if (i("tagged", 1) != 0) tags = i("chinese", 0) != 0 ? chinese : new String[] {"created", "paid", "shipped", "closed"};
        propertyNames = new String[i("properties", 1)];
        for (int k = 0; k < propertyNames.length; k++) propertyNames[k] = k == 0 ? "trace" : "field" + k;
        new Random(1).nextBytes(filler = new byte[i("body", 1024)]);
    }
    static Message message(String topic) {
        long n = NUMBER.incrementAndGet(), mixed = n * 0x9E3779B97F4A7C15L;
        byte[] body = filler.clone();
        if (body.length >= 8) ByteBuffer.wrap(body).putLong(body.length - 8, n);
        if (tags == null) return new Message(topic, body);
        Message m = new Message(topic, tags[(int) (mixed >>> 62)], "order-" + n, body);   // n % 4 would give each queue one tag
        for (int k = 0; k < propertyNames.length; k++) m.putUserProperty(propertyNames[k], Long.toHexString(mixed + k));
        return m;
    }

    static DefaultMQProducer[] producers(String topic) throws Exception {
        DefaultMQProducer[] ps = new DefaultMQProducer[nameServers().length];
        for (int k = 0; k < ps.length; k++) { turn = k; ensureTopic(ps[k] = producer(), topic); }
        return ps;
    }
    static DefaultMQProducer producer() throws Exception {
        DefaultMQProducer p = new DefaultMQProducer("bench_p_" + System.nanoTime());
        p.setNamesrvAddr(nameServers()[turn]);
        p.setRetryTimesWhenSendAsyncFailed(0);
        p.setCompressMsgBodyOverHowmuch(Integer.MAX_VALUE);      // the broker shall get --body bytes, and zlib shall not be measured
        if (O.containsKey("poll")) p.setPollNameServerInterval(i("poll", 30000));
        if (O.containsKey("timeout")) p.setSendMsgTimeout(i("timeout", 3000));
        p.setInstanceName("i" + System.nanoTime());
        p.start();
        return p;
    }
    static DefaultMQPushConsumer consumer(String group) { return consumer(group, null); }
    static DefaultMQPushConsumer consumer(String group, org.apache.rocketmq.remoting.RPCHook signer) {
        DefaultMQPushConsumer c = new DefaultMQPushConsumer(group, signer);
        c.setNamesrvAddr(nameServers()[turn]);
        c.setInstanceName("c" + System.nanoTime());
        if (O.containsKey("poll")) c.setPollNameServerInterval(i("poll", 30000));
        return c;
    }
    static void ensureTopic(DefaultMQProducer p, String topic) throws Exception {
        long end = System.nanoTime() + 60_000_000_000L;
        Throwable last = null;
        while (System.nanoTime() < end) {
            try {
                SendResult r = p.send(new Message(topic, new byte[16]));
                if (r.getSendStatus() == SendStatus.SEND_OK) return;
                last = new RuntimeException(r.getSendStatus().toString());
            } catch (Exception e) { last = e; }
            Thread.sleep(100);
        }
        throw new RuntimeException("no ack in 60 s", last);
    }
    static long stored(DefaultMQProducer p, String topic) {
        try {
            long t = 0;
            for (MessageQueue q : p.fetchPublishMessageQueues(topic)) t += p.maxOffset(q);
            return t;
        } catch (Exception e) { return -1; }
    }
    static void mark(SendResult r, int n, long t0) {
        if (r.getSendStatus() == SendStatus.SEND_OK) OK.add(n); else NOTOK.add(n);
        hist.add(System.nanoTime() - t0);
    }

    public static void main(String[] a) throws Exception {
        for (int k = 0; k + 1 < a.length; k += 2) O.put(a[k].replaceFirst("^--", ""), a[k + 1]);
        for (String p : s("pids", "").split(",")) {
            if (p.isEmpty()) continue;
            String[] kv = p.split("=");
            PIDS.put(kv[0], List.of(kv[1].split("\\+")));
        }
        PIDS.put("client", List.of(String.valueOf(ProcessHandle.current().pid())));
        // The clients' threads would keep the JVM alive after a failure, and the benchmark would wait for ever.
        Thread.currentThread().setUncaughtExceptionHandler((thread, error) -> {
            error.printStackTrace();
            System.exit(1);
        });
        chooseMessages();
        resting = inTurns();
        String scen = s("scenario", "sync");
        String topic = s("topic", "bench_" + scen + "_" + i("body", 1024));
        switch (scen) {
            case "sync": case "async": case "oneway": case "batch": case "paced": produce(scen, topic); break;
            case "fill": fill(topic); break;
            case "consume": consume(topic); break;
            case "e2e": e2e(topic); break;
            case "trace": trace(topic); break;
            case "features": Features.run(); break;
            case "shop": Shop.run(); break;
            default: throw new IllegalArgumentException(scen);
        }
        System.exit(0);
    }

    static void produce(String scen, String topic) throws Exception {
        DefaultMQProducer[] ps = producers(topic);
        List<Thread> ts = new ArrayList<>();
        final Semaphore sem = new Semaphore(i("inflight", 256));
        final int nb = i("batch", 32);
        paceStart = System.nanoTime();
        for (int t = 0; t < i("threads", 1); t++) {
            Thread th = new Thread(() -> {
                while (!stop) {
                    try {
                        awaitWindow();
                        final long t0 = System.nanoTime();
                        switch (scen) {
                            case "sync": mark(ps[turn].send(message(topic)), 1, t0); break;
                            case "batch": {
                                List<Message> l = new ArrayList<>(nb);
                                for (int k = 0; k < nb; k++) l.add(message(topic));
                                mark(ps[turn].send(l), nb, t0);
                                break;
                            }
                            case "oneway":
                                if (O.containsKey("rate")) due();     // unpaced, the Java client's outbound queue can exhaust its heap
                                ps[turn].sendOneway(message(topic)); SENT.increment(); hist.add(System.nanoTime() - t0); break;
                            case "paced": {                           // counted from the intended time; nothing holds the next send back
                                final long at = due();
                                SENT.increment();
                                ps[turn].send(message(topic), new SendCallback() {
                                    public void onSuccess(SendResult r) { mark(r, 1, at); }
                                    public void onException(Throwable e) { err(e); }
                                });
                                break;
                            }
                            default: {
                                sem.acquire();
                                final long t1 = System.nanoTime();
                                try {
                                    ps[turn].send(message(topic), new SendCallback() {
                                        public void onSuccess(SendResult r) { sem.release(); mark(r, 1, t1); }
                                        public void onException(Throwable e) { sem.release(); err(e); }
                                    });
                                } catch (Exception e) { sem.release(); throw e; }
                            }
                        }
                    } catch (Exception e) { err(e); }
                }
            });
            th.setDaemon(true);
            ts.add(th);
            th.start();
        }
        if (!inTurns()) Thread.sleep(1000L * i("warm", 3));
        for (int r = 1; beginWindow(r); r++) {
            Hist h = new Hist();
            hist = h;
            long ok0 = OK.sum(), sent0 = SENT.sum();
            long st0 = scen.equals("oneway") ? stored(ps[turn], topic) : 0;
            Snap x = new Snap();
            Thread.sleep(windowMs);
            Snap y = new Snap();
            long n = OK.sum() - ok0, sent = SENT.sum() - sent0;
            hist = new Hist();
            endWindow(ts.size());
            if (inTurns()) {                       // a request that is open while its process is stopped would time out
                sem.acquire(i("inflight", 256));
                sem.release(i("inflight", 256));
                if (scen.equals("paced")) Thread.sleep(50);
            }
            if (scen.equals("oneway")) {
                long st = stored(ps[turn], topic) - st0;
                report(scen, r, x, y, st, h, ",\"sent\":" + sent + ",\"note\":\"per_s = stored (max offset delta); latency = time in sendOneway\"");
            } else report(scen, r, x, y, n, h, "");
        }
        stop = true;
        for (Thread t : ts) t.join(5000);
        for (DefaultMQProducer p : ps) p.shutdown();
    }

    static void fill(String topic) throws Exception {
        DefaultMQProducer p = producer();
        ensureTopic(p, topic);
        long want = i("count", 200000);
        Semaphore sem = new Semaphore(256);
        Snap x = new Snap();
        long have = stored(p, topic);
        while (have < want) {
            for (long k = have; k < want; k++) {
                sem.acquire();
                p.send(message(topic), new SendCallback() {
                    public void onSuccess(SendResult r) { sem.release(); OK.increment(); }
                    public void onException(Throwable e) { sem.release(); err(e); }
                });
            }
            sem.acquire(256);
            sem.release(256);
            Thread.sleep(300);
            have = stored(p, topic);
        }
        report("fill", 1, x, new Snap(), OK.sum(), null, ",\"stored\":" + have);
        p.shutdown();
    }

    static void consume(String topic) throws Exception {
        long want = i("count", 200000);
        for (int r = 1; r <= i("runs", 3); r++) {
            takeTurn(r);
            DefaultMQPushConsumer c = consumer("bench_c_" + System.nanoTime());
            c.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
            c.subscribe(topic, "*");
            AtomicLong n = new AtomicLong();
            AtomicLong first = new AtomicLong();
            Semaphore done = new Semaphore(0);
            c.registerMessageListener((MessageListenerConcurrently) (ms, ctx) -> {
                if (first.get() == 0) first.compareAndSet(0, System.nanoTime());
                long v = n.addAndGet(ms.size());
                if (v >= want && v - ms.size() < want) done.release();
                return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
            });
            Snap x = new Snap();
            c.start();
            boolean ok = done.tryAcquire(i("limit", 60), TimeUnit.SECONDS);
            Snap y = new Snap();
            double sinceFirst = (y.t - first.get()) / 1e9;
            report("consume", r, x, y, n.get(), null, ",\"complete\":" + ok + ",\"first_msg_after_ms\":" + f((first.get() - x.t) / 1e6) + ",\"per_s_since_first\":" + f(n.get() / sinceFirst));
            c.shutdown();
            Thread.sleep(500);
        }
    }

    static volatile long winStart = Long.MAX_VALUE, winEnd = Long.MAX_VALUE;
    static void e2e(String topic) throws Exception {
        DefaultMQProducer[] ps = producers(topic);
        LongAdder got = new LongAdder();
        LongAdder any = new LongAdder();
        final Hist[] eh = {new Hist()};
        MessageListenerConcurrently listener = (ms, ctx) -> {
            long now = System.nanoTime();
            for (MessageExt m : ms) {
                any.increment();
                if (m.getBody().length < 24) continue;
                long t = ByteBuffer.wrap(m.getBody()).getLong();
                if (t >= winStart && t < winEnd) { eh[0].add(now - t); got.increment(); }
            }
            return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
        };
        List<DefaultMQPushConsumer> cs = new ArrayList<>();
        for (int n = 0; n < ps.length; n++) {
            turn = n;
            any.reset();
            DefaultMQPushConsumer c = consumer("bench_e_" + System.nanoTime());
            c.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_LAST_OFFSET);
            c.subscribe(topic, "*");
            c.registerMessageListener(listener);
            cs.add(c);
            c.start();
            for (int k = 0; k < 300 && any.sum() == 0; k++) { ensureTopic(ps[turn], topic); Thread.sleep(50); }
        }
        paceStart = System.nanoTime();
        Thread th = new Thread(() -> {
            while (!stop) {
                try {
                    awaitWindow();
                    long at = due();
                    SENT.increment();
                    Message m = message(topic);
                    ByteBuffer.wrap(m.getBody()).putLong(at);
                    ps[turn].send(m, new SendCallback() {
                        public void onSuccess(SendResult r) { mark(r, 1, at); }
                        public void onException(Throwable e) { err(e); }
                    });
                } catch (Exception e) { err(e); }
            }
        });
        th.setDaemon(true);
        th.start();
        if (!inTurns()) Thread.sleep(1000L * Math.max(5, i("warm", 5)));
        for (int r = 1; beginWindow(r); r++) {
            got.reset();
            eh[0] = new Hist(); Hist ah = new Hist(); hist = ah;
            Snap x = new Snap();
            winEnd = Long.MAX_VALUE; winStart = System.nanoTime();
            Thread.sleep(windowMs);
            winEnd = System.nanoTime();
            Snap y = new Snap();
            endWindow(1);
            Thread.sleep(300);
            report("e2e", r, x, y, got.sum(), eh[0], ",\"rate\":" + i("rate", 1000) + ",\"ack_p50_us\":" + f(ah.us(.5)) + ",\"ack_p99_us\":" + f(ah.us(.99)) + ",\"ack_p999_us\":" + f(ah.us(.999)));
        }
        stop = true;
        for (DefaultMQPushConsumer c : cs) c.shutdown();
        for (DefaultMQProducer p : ps) p.shutdown();
    }

    // ---- one line per message (ms, queue, offset) until stdin closes; small caches, so that what arrives was pulled a moment ago
    static void trace(String topic) throws Exception {
        DefaultMQPushConsumer c = consumer("bench_t_" + System.nanoTime());
        c.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
        c.setPullThresholdForQueue(16);
        c.setPullBatchSize(16);
        c.setConsumeThreadMin(1);
        c.setConsumeThreadMax(1);
        c.subscribe(topic, "*");
        c.registerMessageListener((MessageListenerConcurrently) (ms, ctx) -> {
            for (MessageExt m : ms) System.out.println("{\"t\":" + System.currentTimeMillis() + ",\"q\":" + m.getQueueId() + ",\"o\":" + m.getQueueOffset() + "}");
            System.out.flush();
            LockSupport.parkNanos(1_000_000);
            return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
        });
        c.start();
        while (System.in.read() >= 0) { }
        System.exit(0);
    }
}
