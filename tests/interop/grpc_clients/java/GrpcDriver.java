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

/** The official gRPC client for Java. drivers.py describes the commands. */
public class GrpcDriver {
    static class Command {
        int call, count, seconds;
        String verb, client, kind, endpoint, user, password, topic, group, filter, lite, body, tag, order, transaction, handle;
        boolean sql, future;
        String[] keys = {};
        Map<String, String> properties = Map.of();
        Long due;
        Integer priority;
    }

    static final Gson JSON = new Gson();
    static final ClientServiceProvider PROVIDER = ClientServiceProvider.loadService();
    static final Map<String, Closeable> clients = new ConcurrentHashMap<>();
    static final Map<String, MessageView> received = new ConcurrentHashMap<>();

    public static void main(String[] arguments) throws IOException {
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
        Duration invisible = Duration.ofSeconds(c.seconds);
        switch (c.verb) {
            case "open":
                clients.put(c.client, open(c));
                return true;
            case "send":
                return send((Producer) client, c);
            case "recall":
                return ((Producer) client).recallMessage(c.topic, c.handle).getMessageId().toString();
            case "receive":
                List<Object> views = new ArrayList<>();
                for (MessageView m : client instanceof LiteSimpleConsumer
                        ? ((LiteSimpleConsumer) client).receive(c.count, invisible)
                        : ((SimpleConsumer) client).receive(c.count, invisible)) {
                    String handle = UUID.randomUUID().toString();
                    received.put(handle, m);
                    Map<String, Object> view = view(m);
                    view.put("handle", handle);
                    views.add(view);
                }
                return views;
            case "ack":
                if (client instanceof LiteSimpleConsumer) ((LiteSimpleConsumer) client).ack(received.get(c.handle));
                else ((SimpleConsumer) client).ack(received.get(c.handle));
                return true;
            case "hide":
                ((SimpleConsumer) client).changeInvisibleDuration(received.get(c.handle), invisible);
                return true;
            case "close":
                client.close();
                return true;
            default:
                throw new IllegalArgumentException(c.verb);
        }
    }

    static Closeable open(Command c) throws ClientException {
        ClientConfigurationBuilder builder = ClientConfiguration.newBuilder().setEndpoints(c.endpoint);
        if (c.user != null) builder.setCredentialProvider(new StaticSessionCredentialsProvider(c.user, c.password));
        ClientConfiguration config = builder.build();
        var filters = Map.of(c.topic, new FilterExpression(c.filter, c.sql ? FilterExpressionType.SQL92 : FilterExpressionType.TAG));
        Map<String, Integer> calls = new ConcurrentHashMap<>();
        MessageListener listener = m -> {
            say(Map.of("client", c.client, "message", view(m)));
            try {
                Thread.sleep(1000L * Integer.parseInt(m.getProperties().getOrDefault("seconds", "0")));
            } catch (InterruptedException closed) {
                return ConsumeResult.FAILURE;
            }
            int failures = Integer.parseInt(m.getProperties().getOrDefault("failures", "0"));
            return calls.merge(m.getMessageId().toString(), 1, Integer::sum) > failures ? ConsumeResult.SUCCESS : ConsumeResult.FAILURE;
        };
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
                    .setSubscriptionExpressions(filters).setMessageListener(listener).build();
            case "lite_simple":
                LiteSimpleConsumer simple = PROVIDER.newLiteSimpleConsumerBuilder().setClientConfiguration(config)
                    .setConsumerGroup(c.group).bindTopic(c.topic).setAwaitDuration(Duration.ofSeconds(c.seconds)).build();
                simple.subscribeLite(c.lite);
                return simple;
            case "lite_push":
                LitePushConsumer push = PROVIDER.newLitePushConsumerBuilder().setClientConfiguration(config)
                    .setConsumerGroup(c.group).bindTopic(c.topic).setMessageListener(listener).build();
                push.subscribeLite(c.lite);
                return push;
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
        if (c.priority != null) m.setPriority(c.priority);
        if (c.lite != null) m.setLiteTopic(c.lite);
        SendReceipt receipt;
        if (c.transaction == null) {
            receipt = c.future ? producer.sendAsync(m.build()).get() : producer.send(m.build());
        } else {
            Transaction transaction = producer.beginTransaction();
            receipt = producer.send(m.build(), transaction);
            if (c.transaction.equals("commit")) transaction.commit();
            if (c.transaction.equals("rollback")) transaction.rollback();
        }
        return Map.of("id", receipt.getMessageId().toString(), "handle", receipt.getRecallHandle());
    }

    static Map<String, Object> view(MessageView m) {
        Map<String, Object> view = new HashMap<>(Map.of(
            "id", m.getMessageId().toString(), "topic", m.getTopic(), "body", UTF_8.decode(m.getBody()).toString(), "keys", m.getKeys(),
            "properties", m.getProperties(), "attempt", m.getDeliveryAttempt(), "born", m.getBornTimestamp(), "host", m.getBornHost()));
        m.getTag().ifPresent(value -> view.put("tag", value));
        m.getMessageGroup().ifPresent(value -> view.put("order", value));
        m.getDeliveryTimestamp().ifPresent(value -> view.put("due", value));
        m.getPriority().ifPresent(value -> view.put("priority", value));
        m.getLiteTopic().ifPresent(value -> view.put("lite", value));
        return view;
    }
}
