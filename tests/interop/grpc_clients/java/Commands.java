import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.Closeable;
import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.UUID;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import org.apache.rocketmq.client.apis.ClientException;
import org.apache.rocketmq.client.apis.consumer.ConsumeResult;
import org.apache.rocketmq.client.apis.consumer.FilterExpression;
import org.apache.rocketmq.client.apis.consumer.FilterExpressionType;
import org.apache.rocketmq.client.apis.consumer.MessageListener;
import org.apache.rocketmq.client.apis.consumer.SimpleConsumer;
import org.apache.rocketmq.client.apis.message.MessageBuilder;
import org.apache.rocketmq.client.apis.message.MessageView;
import org.apache.rocketmq.client.apis.producer.Producer;
import org.apache.rocketmq.client.apis.producer.SendReceipt;
import org.apache.rocketmq.client.apis.producer.Transaction;
import org.apache.rocketmq.client.apis.producer.TransactionResolution;
import org.apache.rocketmq.shaded.com.google.gson.Gson;

/** The commands of drivers.py that each release of the client has. `Release` adds the others. */
class Commands implements Subject {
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
    static final Map<String, Closeable> clients = new ConcurrentHashMap<>();
    static final Map<String, MessageView> received = new ConcurrentHashMap<>();

    public void run(String[] arguments) throws Exception {
        ExecutorService threads = Executors.newCachedThreadPool();
        for (String line; (line = Driver.read()) != null; ) {
            Command c = JSON.fromJson(line, Command.class);
            threads.execute(() -> answer(c));
        }
    }

    static void answer(Command c) {
        try {
            say(Map.of("call", c.call, "ok", execute(c)));
        } catch (Throwable error) {
            String text = "";
            for (Throwable cause = error; cause != null; cause = cause.getCause()) text += cause + "; ";
            say(Map.of("call", c.call, "error", text));
        }
    }

    static void say(Object line) {
        Driver.say(JSON.toJson(line));
    }

    static Object execute(Command c) throws Exception {
        Closeable client = clients.get(c.client);
        Duration invisible = Duration.ofSeconds(c.seconds);
        switch (c.verb) {
            case "open":
                clients.put(c.client, open(c));
                return true;
            case "send":
                return send((Producer) client, c);
            case "recall":
                return Release.recall((Producer) client, c);
            case "receive":
                List<Object> views = new ArrayList<>();
                for (MessageView m : Release.receive(client, c.count, invisible)) {
                    String handle = UUID.randomUUID().toString();
                    received.put(handle, m);
                    Map<String, Object> view = view(m);
                    view.put("handle", handle);
                    views.add(view);
                }
                return views;
            case "ack":
                Release.ack(client, received.get(c.handle));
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
        Clients at = Clients.of(c.endpoint, c.user, c.password);
        FilterExpression filter = new FilterExpression(c.filter, c.sql ? FilterExpressionType.SQL92 : FilterExpressionType.TAG);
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
                return at.producer().setTopics(c.topic).setTransactionChecker(m -> {
                    say(Map.of("client", c.client, "message", view(m)));
                    return "commit".equals(m.getProperties().get("check")) ? TransactionResolution.COMMIT : TransactionResolution.ROLLBACK;
                }).build();
            case "simple":
                return at.simpleConsumer(c.group, c.topic, filter).setAwaitDuration(Duration.ofSeconds(c.seconds)).build();
            case "push":
                return at.pushConsumer(c.group, c.topic, filter).setMessageListener(listener).build();
            default:
                return Release.open(at.config, c, listener);
        }
    }

    static Object send(Producer producer, Command c) throws Exception {
        MessageBuilder m = Clients.message(c.topic, c.body.getBytes(UTF_8)).setKeys(c.keys);
        c.properties.forEach(m::addProperty);
        if (c.tag != null) m.setTag(c.tag);
        if (c.order != null) m.setMessageGroup(c.order);
        if (c.due != null) m.setDeliveryTimestamp(c.due);
        Release.addFields(m, c);
        SendReceipt receipt;
        if (c.transaction == null) {
            receipt = c.future ? producer.sendAsync(m.build()).get() : producer.send(m.build());
        } else {
            Transaction transaction = producer.beginTransaction();
            receipt = producer.send(m.build(), transaction);
            if (c.transaction.equals("commit")) transaction.commit();
            if (c.transaction.equals("rollback")) transaction.rollback();
        }
        return Release.view(receipt);
    }

    static Map<String, Object> view(MessageView m) {
        Map<String, Object> view = new HashMap<>(Map.of(
            "id", m.getMessageId().toString(), "topic", m.getTopic(), "body", UTF_8.decode(m.getBody()).toString(), "keys", m.getKeys(),
            "properties", m.getProperties(), "attempt", m.getDeliveryAttempt(), "born", m.getBornTimestamp(), "host", m.getBornHost()));
        m.getTag().ifPresent(value -> view.put("tag", value));
        m.getMessageGroup().ifPresent(value -> view.put("order", value));
        m.getDeliveryTimestamp().ifPresent(value -> view.put("due", value));
        view.putAll(Release.view(m));
        return view;
    }
}
