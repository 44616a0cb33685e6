// Since 5
import java.util.ArrayList;
import java.util.List;
import org.apache.rocketmq.acl.common.AclClientRPCHook;
import org.apache.rocketmq.acl.common.SessionCredentials;
import org.apache.rocketmq.client.consumer.DefaultLitePullConsumer;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.ConsumeOrderlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.consumer.listener.MessageListenerOrderly;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageExt;
import org.apache.rocketmq.remoting.RPCHook;

/** One version of a service, with a consumer of each kind. `interop/rollouts.py` describes it. Arguments: TOPIC TAGS USER PASSWORD. */
class Rollout implements Subject {
    public void run(String[] arguments) throws Exception {
        Clients.warmUp(30_000);
        String topic = arguments[0], tags = arguments[1];
        RPCHook user = new AclClientRPCHook(new SessionCredentials(arguments[2], arguments[3]));
        List<DefaultMQPushConsumer> consumers = new ArrayList<>();
        for (String kind : List.of("push", "orderly", "pop")) {
            DefaultMQPushConsumer consumer = Clients.pushConsumer(topic + "-" + kind, user);
            consumer.subscribe(topic, tags);
            consumer.setClientRebalance(!kind.equals("pop"));
            if (kind.equals("orderly")) {
                consumer.registerMessageListener((MessageListenerOrderly) (messages, context) -> {
                    received(kind, messages);
                    return ConsumeOrderlyStatus.SUCCESS;
                });
            } else {
                consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
                    received(kind, messages);
                    return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
                });
            }
            consumer.start();
            consumers.add(consumer);
        }
        DefaultLitePullConsumer lite = Clients.litePullConsumer(topic + "-lite", user);
        lite.subscribe(topic, tags);
        lite.start();
        new Thread(() -> {
            while (lite.isRunning()) received("lite", lite.poll(200));
        }).start();
        DefaultMQProducer producer = Clients.producer(topic, user);
        producer.start();
        Driver.say("ready");
        for (String key; (key = Driver.read()) != null; ) {
            Driver.say("sent " + key + " " + producer.send(new Message(topic, key.split("-")[0], key.getBytes())).getSendStatus());
        }
        consumers.forEach(DefaultMQPushConsumer::shutdown);
        lite.shutdown();
    }

    static void received(String kind, List<MessageExt> messages) {
        messages.forEach(message -> Driver.say("received " + kind + " " + new String(message.getBody())));
    }
}
