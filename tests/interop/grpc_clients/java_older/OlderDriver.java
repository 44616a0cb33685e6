import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.*;
import java.time.Duration;
import java.util.*;
import java.util.concurrent.*;
import org.apache.rocketmq.client.apis.*;
import org.apache.rocketmq.client.apis.consumer.*;
import org.apache.rocketmq.client.apis.message.*;
import org.apache.rocketmq.client.apis.producer.*;
import org.apache.rocketmq.shaded.com.google.gson.Gson;

/** The commands of drivers.py that each release of the Java client has: no recall, no priority and no lite topic. */
public class OlderDriver {
    static class Command {
        int call, count, seconds;
        String verb, client, kind, endpoint, topic, group, filter, body, tag, order, transaction, handle;
        String[] keys = {};
        Map<String, String> properties = Map.of();
        Long due;
    }

    static final Gson JSON = new Gson();
    static final ClientServiceProvider PROVIDER = ClientServiceProvider.loadService();
    static final Map<String, Closeable> clients = new ConcurrentHashMap<>();
    static final Map<String, MessageView> received = new ConcurrentHashMap<>();

    public static void main(String[] arguments) {
        ExecutorService threads = Executors.newCachedThreadPool();
        new BufferedReader(new InputStreamReader(System.in, UTF_8)).lines().forEach(line -> threads.execute(() -> {
            Command c = JSON.fromJson(line, Command.class);
            try {
                say(Map.of("call", c.call, "ok", run(c)));
            } catch (Throwable error) {
                String text = "";
                for (Throwable cause = error; cause != null; cause = cause.getCause()) text += cause + "; ";
                say(Map.of("call", c.call, "error", text));
            }
        }));
        Runtime.getRuntime().halt(0);
    }

    static void say(Object line) {
        System.out.println(JSON.toJson(line));
    }

    static Object run(Command c) throws Exception {
        Closeable client = clients.get(c.client);
        switch (c.verb) {
            case "open":
                clients.put(c.client, open(c));
                return true;
            case "send":
                return send((Producer) client, c);
            case "receive":
                List<Object> views = new ArrayList<>();
                for (MessageView m : ((SimpleConsumer) client).receive(c.count, Duration.ofSeconds(c.seconds))) {
                    String handle = UUID.randomUUID().toString();
                    received.put(handle, m);
                    Map<String, Object> view = view(m);
                    view.put("handle", handle);
                    views.add(view);
                }
                return views;
            case "ack":
                ((SimpleConsumer) client).ack(received.get(c.handle));
                return true;
            case "hide":
                ((SimpleConsumer) client).changeInvisibleDuration(received.get(c.handle), Duration.ofSeconds(c.seconds));
                return true;
            case "close":
                client.close();
                return true;
            default:
                throw new IllegalArgumentException(c.verb);
        }
    }

    static Closeable open(Command c) throws ClientException {
        ClientConfiguration config = ClientConfiguration.newBuilder().setEndpoints(c.endpoint).build();
        var filters = Map.of(c.topic, new FilterExpression(c.filter, FilterExpressionType.TAG));
        Map<String, Integer> calls = new ConcurrentHashMap<>();
        switch (c.kind) {
            case "producer":
                return PROVIDER.newProducerBuilder().setClientConfiguration(config).setTopics(c.topic).setTransactionChecker(m -> {
                    say(Map.of("client", c.client, "message", view(m)));
                    return "commit".equals(m.getProperties().get("check")) ? TransactionResolution.COMMIT : TransactionResolution.ROLLBACK;
                }).build();
            case "simple":
                return PROVIDER.newSimpleConsumerBuilder().setClientConfiguration(config).setConsumerGroup(c.group)
                    .setSubscriptionExpressions(filters).setAwaitDuration(Duration.ofSeconds(c.seconds)).build();
            case "push":
                return PROVIDER.newPushConsumerBuilder().setClientConfiguration(config).setConsumerGroup(c.group)
                    .setSubscriptionExpressions(filters).setMessageListener(m -> {
                        say(Map.of("client", c.client, "message", view(m)));
                        int failures = Integer.parseInt(m.getProperties().getOrDefault("failures", "0"));
                        return calls.merge(m.getMessageId().toString(), 1, Integer::sum) > failures ? ConsumeResult.SUCCESS : ConsumeResult.FAILURE;
                    }).build();
            default:
                throw new IllegalArgumentException(c.kind);
        }
    }

    static Object send(Producer producer, Command c) throws Exception {
        MessageBuilder m = PROVIDER.newMessageBuilder().setTopic(c.topic).setBody(c.body.getBytes(UTF_8)).setKeys(c.keys);
        c.properties.forEach(m::addProperty);
        if (c.tag != null) m.setTag(c.tag);
        if (c.order != null) m.setMessageGroup(c.order);
        if (c.due != null) m.setDeliveryTimestamp(c.due);
        if (c.transaction == null) return Map.of("id", producer.send(m.build()).getMessageId().toString());
        Transaction transaction = producer.beginTransaction();
        SendReceipt receipt = producer.send(m.build(), transaction);
        if (c.transaction.equals("commit")) transaction.commit();
        if (c.transaction.equals("rollback")) transaction.rollback();
        return Map.of("id", receipt.getMessageId().toString());
    }

    static Map<String, Object> view(MessageView m) {
        Map<String, Object> view = new HashMap<>(Map.of(
            "id", m.getMessageId().toString(), "topic", m.getTopic(), "body", UTF_8.decode(m.getBody()).toString(), "keys", m.getKeys(),
            "properties", m.getProperties(), "attempt", m.getDeliveryAttempt(), "born", m.getBornTimestamp(), "host", m.getBornHost()));
        m.getTag().ifPresent(value -> view.put("tag", value));
        m.getMessageGroup().ifPresent(value -> view.put("order", value));
        m.getDeliveryTimestamp().ifPresent(value -> view.put("due", value));
        return view;
    }
}
