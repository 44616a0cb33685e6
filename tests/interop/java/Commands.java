import com.alibaba.fastjson2.JSON;
import com.alibaba.fastjson2.JSONObject;
import org.apache.rocketmq.client.ClientConfig;
import org.apache.rocketmq.client.consumer.DefaultMQPullConsumer;

/** The commands of `jvm.Driver`, one JSON object a line. One process serves many tests, since starting a JVM takes a second. */
class Commands implements Subject {
    public void run(String[] arguments) throws Exception {
        Clients.warmUp(15_000);
        Driver.serve(line -> answer(JSON.parseObject(line)));
        for (Members.Member member : Members.members.values()) member.consumer.shutdown();
        for (DefaultMQPullConsumer scanner : Reading.scanners.values()) scanner.shutdown();
        Sending.closeProducers();
    }

    static Object answer(JSONObject c) throws Exception {
        switch (c.getString("do")) {
            case "nameserver": Clients.nameServer = c.getString("address"); return true;
            case "send": return Sending.send(c);
            case "async": return Sending.async(c);
            case "oneway": return Sending.oneway(c);
            case "batch": return Sending.batch(c);
            case "ordered": return Sending.ordered(c);
            case "load": return Load.load(c);
            case "answers": return Load.answers();
            case "load_stop": return Load.loadStop();
            case "close_producers": return Sending.closeProducers();
            case "subscribe": return Members.subscribe(c);
            case "received": return Members.received(c);
            case "arrivals": return Members.arrivals(c);
            case "stop": return Members.stop(c);
            case "pull": return Reading.pull(c);
            case "scan": return Reading.scan(c);
            case "litepull": return Reading.litePull(c);
            case "offsets": return Reading.offsets(c);
            case "view": return Reading.message(Sending.producer(c).viewMessage(c.getString("topic"), c.getString("id")));
            case "query": return Reading.query(c);
            case "create_topic": Release.createTopic(Sending.producer(c), c.getString("topic"), c.getIntValue("queues", 4)); return true;
            case "queues": return Reading.queueList(Sending.producer(c).fetchPublishMessageQueues(c.getString("topic")));
            case "intervals": return intervals();
            default: throw new IllegalArgumentException("unknown command " + c.getString("do"));
        }
    }

    /** The client's default periods, in ms. */
    static Object intervals() {
        ClientConfig defaults = new ClientConfig();
        JSONObject o = new JSONObject();
        o.put("route", defaults.getPollNameServerInterval());
        o.put("heartbeat", defaults.getHeartbeatBrokerInterval());
        return o;
    }
}
