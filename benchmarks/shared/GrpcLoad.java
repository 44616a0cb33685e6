import java.nio.ByteBuffer;
import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Semaphore;
import org.apache.rocketmq.client.apis.ClientConfiguration;
import org.apache.rocketmq.client.apis.ClientException;
import org.apache.rocketmq.client.apis.ClientServiceProvider;
import org.apache.rocketmq.client.apis.StaticSessionCredentialsProvider;
import org.apache.rocketmq.client.apis.consumer.ConsumeResult;
import org.apache.rocketmq.client.apis.consumer.FilterExpression;
import org.apache.rocketmq.client.apis.consumer.SimpleConsumer;
import org.apache.rocketmq.client.apis.message.Message;
import org.apache.rocketmq.client.apis.message.MessageBuilder;
import org.apache.rocketmq.client.apis.message.MessageView;
import org.apache.rocketmq.client.apis.producer.Producer;

/**
 * The loads of grpc_proxy.py, through the official gRPC client with its default settings. Messages and output are those of Bench.java.
 *   --scenario send --inflight N, --scenario receive --threads N: each line of the standard input asks for a window of that many ms.
 *   --scenario shop: the same for the load of Shop.java, with plain messages only.
 *     All three need --endpoint HOST:PORT and --pid PID+PID of the servers. They take --user NAME:PASSWORD, and --plain 1 for no TLS.
 *   --scenario idle --consumers N --endpoint HOST:PORT: prints "ready" when that many push consumers wait, and ends with its input.
 *   --scenario first: each line of the standard input is an endpoint, to which a new producer sends one message.
 */
public class GrpcLoad {
    static final ClientServiceProvider CLIENTS = ClientServiceProvider.loadService();
    static final String TOPIC = "bench", GROUP = "bench";
    static final Duration AWAIT = Duration.ofSeconds(5), INVISIBLE = Duration.ofSeconds(15);

    interface Step { void run() throws Exception; }

    public static void main(String[] a) {
        for (int k = 0; k + 1 < a.length; k += 2) Bench.O.put(a[k].substring(2), a[k + 1]);
        Bench.O.put("turns", "1");
        Bench.chooseMessages();
        try {
            switch (Bench.O.get("scenario")) {
                case "send": send(); break;
                case "receive": receive(); break;
                case "shop": shop(); break;
                case "idle": idle(); break;
                case "first": first(); break;
                default: throw new IllegalArgumentException(Bench.O.get("scenario"));
            }
        } catch (Throwable error) {
            error.printStackTrace();
            Runtime.getRuntime().halt(1);
        }
        Runtime.getRuntime().halt(0);
    }

    static ClientConfiguration at(String endpoint) {
        var builder = ClientConfiguration.newBuilder().setEndpoints(endpoint).enableSsl(Bench.i("plain", 0) == 0);
        String[] user = Bench.s("user", "").split(":");
        if (user.length == 2) builder.setCredentialProvider(new StaticSessionCredentialsProvider(user[0], user[1]));
        return builder.build();
    }

    static Producer producer(String endpoint) throws ClientException {
        return CLIENTS.newProducerBuilder().setClientConfiguration(at(endpoint)).setTopics(TOPIC).build();
    }

    static Message message() {
        long n = Bench.NUMBER.incrementAndGet(), mixed = n * 0x9E3779B97F4A7C15L;
        byte[] body = Bench.filler.clone();
        ByteBuffer.wrap(body).putLong(body.length - 8, n);
        MessageBuilder m = CLIENTS.newMessageBuilder().setTopic(TOPIC).setTag(Bench.tags[(int) (mixed >>> 62)]).setKeys("order-" + n);
        for (int k = 0; k < Bench.propertyNames.length; k++) m.addProperty(Bench.propertyNames[k], Long.toHexString(mixed + k));
        return m.setBody(body).build();
    }

    static void first() throws Exception {
        System.out.println("ready");
        while (Bench.IN.hasNext()) {
            try (Producer producer = producer(Bench.IN.next())) {
                producer.send(message());
                System.out.println("acknowledged");
            }
            System.out.println("closed");
        }
    }

    static void send() throws Exception {
        Producer producer = producer(Bench.O.get("endpoint"));
        int inFlight = Bench.i("inflight", 64);
        Semaphore room = new Semaphore(inFlight);
        windows(1, () -> {
            room.acquire();
            long began = System.nanoTime();
            producer.sendAsync(message()).whenComplete((receipt, error) -> {
                count(began, error);
                room.release();
            });
        }, () -> {
            room.acquire(inFlight);
            room.release(inFlight);
        });
    }

    /** A message counts when its ack is answered, and only in its first delivery. */
    static void receive() throws Exception {
        SimpleConsumer consumer = CLIENTS.newSimpleConsumerBuilder().setClientConfiguration(at(Bench.O.get("endpoint")))
            .setConsumerGroup(GROUP).setAwaitDuration(AWAIT).setSubscriptionExpressions(Map.of(TOPIC, FilterExpression.SUB_ALL)).build();
        windows(Bench.i("threads", 4), () -> {
            long began = System.nanoTime();
            List<CompletableFuture<?>> acks = new ArrayList<>();
            for (MessageView message : consumer.receive(32, INVISIBLE)) {
                Bench.SENT.increment();
                acks.add(consumer.ackAsync(message).handle((nothing, error) -> {
                    count(began, error != null ? error : fault(message));
                    return null;
                }));
            }
            if (acks.isEmpty()) throw new IllegalStateException("an empty receive");
            acks.forEach(CompletableFuture::join);
        }, () -> { });
    }

    static void shop() throws Exception {
        ClientConfiguration config = at(Bench.O.get("endpoint"));
        Map<String, FilterExpression> topics = new HashMap<>();
        for (int topic = 0; topic < Shop.TOPICS; topic++) topics.put("shop-" + topic, FilterExpression.SUB_ALL);
        Producer producer = CLIENTS.newProducerBuilder().setClientConfiguration(config).setTopics(topics.keySet().toArray(new String[0])).build();
        for (int group = 0; group < Shop.GROUPS; group++) {
            CLIENTS.newPushConsumerBuilder().setClientConfiguration(config).setConsumerGroup("shop_c" + group).setSubscriptionExpressions(topics)
                .setMessageListener(message -> {
                    Shop.received(message.getBody(), false);
                    return ConsumeResult.SUCCESS;
                }).build();
        }
        Thread.sleep(8000);   // a push consumer asks for its queues every 5 s, and a new group begins at their ends
        watchProcesses();
        Shop.drive(1_000, (m, inTransaction) -> {
            MessageBuilder builder = CLIENTS.newMessageBuilder().setTopic(m.getTopic()).setTag(m.getTags()).setKeys(m.getKeys().split(" "));
            for (String name : List.of("traceparent", "contentType")) builder.addProperty(name, m.getUserProperty(name));
            return producer.send(builder.setBody(m.getBody()).build()) != null;
        });
    }

    /** Each consumer is a client of its own, with one topic. */
    static void idle() throws Exception {
        ClientConfiguration config = at(Bench.O.get("endpoint"));
        for (int number = 0; number < Bench.i("consumers", 1000); number++) {
            CLIENTS.newPushConsumerBuilder().setClientConfiguration(config).setConsumerGroup("idle" + number % Bench.i("groups", 1))
                .setSubscriptionExpressions(Map.of(TOPIC, FilterExpression.SUB_ALL)).setMessageListener(message -> ConsumeResult.SUCCESS).build();
        }
        System.out.println("ready");
        while (Bench.IN.hasNext()) Bench.IN.next();
    }

    /** Also lets the senders wait for the first window. */
    static void watchProcesses() {
        Bench.PIDS.put("broker", List.of(Bench.O.get("pid").split("\\+")));
        Bench.PIDS.put("client", List.of(String.valueOf(ProcessHandle.current().pid())));
        Bench.resting = true;
    }

    static Throwable fault(MessageView message) {
        if (message.getDeliveryAttempt() > 1) return new IllegalStateException("delivered again");
        return message.getBody().remaining() == Bench.filler.length ? null : new IllegalStateException("a wrong body");
    }

    static void count(long began, Throwable error) {
        if (error != null) {
            Bench.err(error);
        } else {
            Bench.OK.increment();
            Bench.hist.add(System.nanoTime() - began);
        }
    }

    /** The workers repeat `step` in each window. `drain` waits for open calls, which would time out while the processes are stopped. */
    static void windows(int workers, Step step, Step drain) throws Exception {
        watchProcesses();
        for (int k = 0; k < workers; k++) {
            new Thread(() -> {
                while (true) {
                    try {
                        Bench.awaitWindow();
                        step.run();
                    } catch (Exception error) { Bench.err(error); }
                }
            }).start();
        }
        for (int run = 1; Bench.beginWindow(run); run++) {
            Bench.hist = new Bench.Hist();
            Bench.Snap begin = new Bench.Snap();
            long before = Bench.OK.sum();
            Thread.sleep(Bench.windowMs);
            Bench.Snap end = new Bench.Snap();
            long messages = Bench.OK.sum() - before;
            Bench.endWindow(workers);
            drain.run();
            Bench.report(Bench.O.get("scenario"), run, begin, end, messages, Bench.hist, ",\"received\":" + Bench.SENT.sum());
        }
    }
}
