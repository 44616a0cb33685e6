import static java.nio.charset.StandardCharsets.UTF_8;

import java.util.List;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.*;
import org.apache.rocketmq.client.consumer.rebalance.AllocateMessageQueueAveragely;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.MessageExt;
import org.apache.rocketmq.common.message.MessageQueue;

/**
 * Push consumers with the troubles that `trmq group show` must name: Troubles NAMESRV GROUP[:FILTER]...
 * Each argument starts one member. It reads the topic of its group's name, and that name says how it behaves. It ends with its input.
 */
class Troubles implements Subject {
    public void run(String[] arguments) throws Exception {
        for (int number = 1; number <= arguments.length; number++) {
            String[] words = arguments[number - 1].split(":");
            String group = words[0];
            DefaultMQPushConsumer consumer = Clients.patient(Clients.pushConsumer(group));
            consumer.setInstanceName(group + "-" + ProcessHandle.current().pid() + "-" + number);
            consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
            consumer.subscribe(group, words.length > 1 ? words[1] : "*");
            if (group.equals("orphan")) consumer.setAllocateMessageQueueStrategy(new FirstQueueOnly());
            if (group.equals("slow")) {
                consumer.setConsumeThreadMin(1);
                consumer.setConsumeThreadMax(1);
            }
            if (group.equals("locked")) {
                consumer.registerMessageListener((MessageListenerOrderly) (messages, context) -> ConsumeOrderlyStatus.SUCCESS);
            } else {
                consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> handle(group, messages.get(0)));
            }
            consumer.start();
        }
        Driver.say("ready");
        Driver.read();
    }

    static ConsumeConcurrentlyStatus handle(String group, MessageExt message) {
        try {
            if (group.equals("slow")) Thread.sleep(1000);
            if (group.equals("hanging") && new String(message.getBody(), UTF_8).equals("3")) Thread.sleep(Long.MAX_VALUE);
        } catch (InterruptedException stopped) {
            return ConsumeConcurrentlyStatus.RECONSUME_LATER;
        }
        return group.equals("failing") ? ConsumeConcurrentlyStatus.RECONSUME_LATER : ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
    }

    static class FirstQueueOnly extends AllocateMessageQueueAveragely {
        @Override
        public List<MessageQueue> allocate(String group, String self, List<MessageQueue> queues, List<String> members) {
            return queues.subList(0, 1);
        }
    }
}
