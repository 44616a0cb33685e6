// Since 5.2.2
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import org.apache.rocketmq.client.apis.ClientException;
import org.apache.rocketmq.client.apis.consumer.ConsumeResult;
import org.apache.rocketmq.client.apis.consumer.FilterExpression;
import org.apache.rocketmq.client.apis.consumer.PushConsumer;
import org.apache.rocketmq.client.apis.consumer.SimpleConsumer;
import org.apache.rocketmq.client.apis.message.MessageView;
import org.apache.rocketmq.client.apis.producer.Producer;

/**
 * One version of a service, with a push consumer and a simple one. `interop/rollouts.py` describes it.
 * Arguments: ENDPOINT TOPIC TAGS USER PASSWORD. The topic is a FIFO topic, and the groups are automatic ones.
 */
class Rollout implements Subject {
    volatile boolean runs = true;

    public void run(String[] arguments) throws Exception {
        String topic = arguments[1];
        FilterExpression tags = new FilterExpression(arguments[2]);
        EveryWay.warmUp(arguments[0], topic);
        Clients at = Clients.of(arguments[0], arguments[3], arguments[4]);
        PushConsumer push = at.pushConsumer(topic + "-push", topic, tags).setMessageListener(message -> {
            received("push", message);
            return ConsumeResult.SUCCESS;
        }).build();
        SimpleConsumer simple = at.simpleConsumer(topic + "-simple", topic, tags).setAwaitDuration(Duration.ofSeconds(5)).build();
        Thread receiving = new Thread(() -> keepReceiving(simple));
        receiving.start();
        Producer producer = at.producer().setTopics(topic).build();
        Driver.say("ready");
        for (String key; (key = Driver.read()) != null; ) {
            producer.send(Clients.message(topic, key.getBytes()).setTag(key.split("-")[0]).setMessageGroup(key).build());
            Driver.say("sent " + key + " SEND_OK");
        }
        runs = false;
        receiving.join();
        simple.close();
        push.close();
    }

    void keepReceiving(SimpleConsumer simple) {
        while (runs) {
            try {
                for (MessageView message : simple.receive(16, Duration.ofSeconds(30))) {
                    received("simple", message);
                    simple.ack(message);
                }
            } catch (ClientException error) {
                error.printStackTrace();
            }
        }
    }

    static void received(String kind, MessageView message) {
        Driver.say("received " + kind + " " + StandardCharsets.UTF_8.decode(message.getBody()));
    }
}
