import static java.nio.charset.StandardCharsets.UTF_8;

import com.alibaba.fastjson2.JSON;
import com.alibaba.fastjson2.JSONObject;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import org.apache.rocketmq.client.ClientConfig;
import org.apache.rocketmq.client.exception.MQBrokerException;
import org.apache.rocketmq.client.exception.MQClientException;
import org.apache.rocketmq.common.message.MessageExt;
import org.apache.rocketmq.common.message.MessageQueue;

/** Single public calls of any number of clients, side by side, in the protocol of `grpc_clients/drivers.py`. `oracle/` sends them. */
class Calls implements Subject {
    /** A started client. */
    interface Target {
        Object call(String verb, JSONObject c) throws Exception;
    }

    static final Map<String, Target> clients = new ConcurrentHashMap<>();

    public void run(String[] arguments) throws Exception {
        ExecutorService threads = Executors.newCachedThreadPool();
        for (String line; (line = Driver.read()) != null; ) {
            JSONObject c = JSON.parseObject(line);
            threads.execute(() -> answer(c));
        }
    }

    static void answer(JSONObject c) {
        try {
            Driver.say(JSON.toJSONString(Map.of("call", c.get("call"), "ok", execute(c))));
        } catch (Throwable error) {
            Driver.say(JSON.toJSONString(Map.of("call", c.get("call"), "error", describe(error))));
        }
    }

    static Object execute(JSONObject c) throws Exception {
        String verb = c.getString("verb"), name = c.getString("client");
        if (verb.equals("open")) {
            clients.put(name, open(c));
            return true;
        }
        Target client = verb.equals("close") ? clients.remove(name) : clients.get(name);
        if (client == null) throw new IllegalStateException("the client has not started");
        return client.call(verb, c);
    }

    static Target open(JSONObject c) throws Exception {
        switch (c.getString("kind")) {
            case "admin": return Release.admin(c.getString("endpoint"));
            case "producer": return new ProducerCalls(c);
            case "plain": case "bare": return new ConsumerCalls.Plain(c);
            case "assign": case "subscribe": return new ConsumerCalls.LitePull(c);
            default: return new ConsumerCalls.Push(c);
        }
    }

    /** Dozens of clients start at once, so their requests outlast a busy machine. */
    static <C extends ClientConfig> C addressed(C client, JSONObject c) {
        client.setNamesrvAddr(c.getString("endpoint"));
        return Clients.patient(client);
    }

    /** The first cause, with the server's code if it has one. */
    static String describe(Throwable error) {
        while (error.getCause() != null) error = error.getCause();
        int code = -1;
        if (error instanceof MQBrokerException) code = ((MQBrokerException) error).getResponseCode();
        if (error instanceof MQClientException) code = ((MQClientException) error).getResponseCode();
        return (code < 0 ? "" : "response-code=" + code + " ") + error;
    }

    static MessageQueue queue(JSONObject c) {
        return queue(c, c.getIntValue("queue"));
    }

    static MessageQueue queue(JSONObject c, int id) {
        return new MessageQueue(c.getString("topic"), "broker-a", id);
    }

    static JSONObject view(MessageExt m) {
        JSONObject o = JSONObject.of("body", new String(m.getBody(), UTF_8), "tag", m.getTags(), "keys", m.getKeys().split(" "));
        o.put("properties", Map.of("colour", String.valueOf(m.getUserProperty("colour"))));
        o.put("attempt", m.getReconsumeTimes() + 1);
        o.put("queue", m.getQueueId());
        o.put("offset", m.getQueueOffset());
        return o;
    }
}
