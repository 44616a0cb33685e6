// Since 5
import java.util.Map;
import java.util.TreeMap;
import org.apache.rocketmq.client.consumer.DefaultMQPullConsumer;
import org.apache.rocketmq.client.consumer.PullResult;
import org.apache.rocketmq.client.exception.MQBrokerException;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.client.producer.SendResult;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageExt;
import org.apache.rocketmq.common.message.MessageQueue;

/** Sends timer messages to queue 0 of topic Timers, recalls one, and prints what it sees as lines "name=value". */
class Timers implements Subject {
    static DefaultMQProducer producer = Clients.patientProducer("java_timers");
    static MessageQueue queue = new MessageQueue("Timers", "broker-a", 0);
    static Map<String, Long> due = new TreeMap<>();

    interface Call {
        void run() throws Exception;
    }

    public void run(String[] arguments) throws Exception {
        producer.start();
        DefaultMQPullConsumer consumer = Clients.pullConsumer("java_timers");
        consumer.start();

        Driver.say("past has a handle=" + (send("past", "TIMER_DELIVER_MS", 17, 0).getRecallHandle() != null));
        SendResult recalled = send("recalled", "TIMER_DELAY_SEC", 5, 5000);
        Driver.say("recall names it=" + producer.recallMessage("Timers", recalled.getRecallHandle()).equals(recalled.getMsgId()));
        SendResult first = send("ms", "TIMER_DELAY_MS", 1500, 1500);
        send("at", "TIMER_DELIVER_MS", System.currentTimeMillis() + 3300, 3200);
        send("sec", "TIMER_DELAY_SEC", 7, 7000);
        refused("too far", () -> send("far", "TIMER_DELAY_SEC", 259_201, 0));

        long offset = 0;
        for (boolean last = false; !last; ) {
            PullResult pulled = consumer.pullBlockIfNotFound(queue, "*", offset, 32);
            offset = pulled.getNextBeginOffset();
            for (MessageExt message : pulled.getMsgFoundList() == null ? new MessageExt[0] : pulled.getMsgFoundList().toArray(new MessageExt[0])) {
                String body = new String(message.getBody());
                boolean early = message.getStoreTimestamp() < due.get(body);
                Driver.say(body + "=" + (early ? "early" : "due") + " " + message.getTags() + " " + (message.getProperty("TIMER_OUT_MS") != null));
                last |= body.equals("sec");
            }
        }
        refused("late recall", () -> producer.recallMessage("Timers", first.getRecallHandle()));
    }

    static SendResult send(String body, String property, long value, long delayMs) throws Exception {
        Message message = new Message("Timers", "tag", body.getBytes());
        switch (property) {
            case "TIMER_DELAY_SEC": message.setDelayTimeSec(value); break;
            case "TIMER_DELAY_MS": message.setDelayTimeMs(value); break;
            default: message.setDeliverTimeMs(value);
        }
        due.put(body, property.equals("TIMER_DELIVER_MS") ? value : System.currentTimeMillis() + delayMs);
        return producer.send(message, queue);
    }

    static void refused(String name, Call call) throws Exception {
        try {
            call.run();
        } catch (MQBrokerException error) {
            Driver.say(name + "=" + error.getResponseCode());
        }
    }
}
