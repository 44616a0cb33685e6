import com.alibaba.fastjson2.JSONArray;
import com.alibaba.fastjson2.JSONObject;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.Semaphore;
import java.util.concurrent.TimeUnit;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.client.producer.SendCallback;
import org.apache.rocketmq.client.producer.SendResult;
import org.apache.rocketmq.common.message.Message;

/** The commands that send. A producer stays for later commands of its group. */
class Sending {
    static final Map<String, DefaultMQProducer> producers = new HashMap<>();

    static DefaultMQProducer producer(JSONObject c) throws Exception {
        String group = c.containsKey("producer") ? c.getString("producer") : "interop_producer";
        DefaultMQProducer p = producers.get(group);
        if (p == null) {
            p = Clients.producer(group);
            p.setInstanceName(group + System.nanoTime());
            p.setSendMsgTimeout(c.getIntValue("timeout", 5000));
            if (c.containsKey("api_timeout")) p.setMqClientApiTimeout(c.getIntValue("api_timeout"));
            if (c.containsKey("poll")) p.setPollNameServerInterval(c.getIntValue("poll"));
            p.start();
            producers.put(group, p);
        }
        return p;
    }

    static Object closeProducers() {
        for (DefaultMQProducer p : producers.values()) p.shutdown();
        producers.clear();
        return true;
    }

    static Message make(JSONObject c, JSONObject m) {
        String topic = m.containsKey("topic") ? m.getString("topic") : c.getString("topic");
        int size = m.getIntValue("size", 0);
        byte[] body = size > 0 ? "x".repeat(size).getBytes() : String.valueOf(m.get("body")).getBytes(StandardCharsets.UTF_8);
        Message message = new Message(topic, m.getString("tag"), m.getString("keys"), body);
        if (m.containsKey("delay")) message.setDelayTimeLevel(m.getIntValue("delay"));
        if (m.containsKey("wait")) message.setWaitStoreMsgOK(m.getBooleanValue("wait"));
        JSONObject properties = m.getJSONObject("properties");
        if (properties != null) for (String k : properties.keySet()) message.putUserProperty(k, properties.getString(k));
        return message;
    }

    static List<Message> all(JSONObject c) {
        List<Message> found = new ArrayList<>();
        JSONArray messages = c.getJSONArray("messages");
        for (int i = 0; i < messages.size(); i++) found.add(make(c, messages.getJSONObject(i)));
        return found;
    }

    static JSONObject result(SendResult r) {
        JSONObject o = new JSONObject();
        o.put("status", r.getSendStatus().name());
        o.put("id", r.getMsgId());
        o.put("offset_id", r.getOffsetMsgId());
        o.put("broker", r.getMessageQueue().getBrokerName());
        o.put("queue", r.getMessageQueue().getQueueId());
        o.put("offset", r.getQueueOffset());
        o.put("region", r.getRegionId());
        return o;
    }

    static Object send(JSONObject c) throws Exception {
        DefaultMQProducer p = producer(c);
        List<Object> results = new ArrayList<>();
        for (Message m : all(c)) results.add(result(p.send(m)));
        return results;
    }

    static Object async(JSONObject c) throws Exception {
        DefaultMQProducer p = producer(c);
        List<Message> messages = all(c);
        JSONObject[] results = new JSONObject[messages.size()];
        CountDownLatch left = new CountDownLatch(messages.size());
        Semaphore inFlight = new Semaphore(c.getIntValue("inflight", 256));
        for (int i = 0; i < messages.size(); i++) {
            final int at = i;
            inFlight.acquire();
            p.send(messages.get(i), new SendCallback() {
                public void onSuccess(SendResult r) { results[at] = result(r); inFlight.release(); left.countDown(); }
                public void onException(Throwable e) {
                    results[at] = new JSONObject(); results[at].put("status", "FAILED " + e); inFlight.release(); left.countDown();
                }
            });
        }
        if (!left.await(60, TimeUnit.SECONDS)) throw new IllegalStateException(left.getCount() + " sends unanswered after 60 s");
        return results;
    }

    static Object oneway(JSONObject c) throws Exception {
        for (Message m : all(c)) producer(c).sendOneway(m);
        return true;
    }

    static Object batch(JSONObject c) throws Exception {
        return result(producer(c).send(all(c)));
    }

    static Object ordered(JSONObject c) throws Exception {
        List<Object> results = new ArrayList<>();
        DefaultMQProducer p = producer(c);
        for (Message m : all(c)) {
            results.add(result(p.send(m, (queues, message, key) -> queues.get(Math.floorMod(key.hashCode(), queues.size())), m.getKeys())));
        }
        return results;
    }
}
