import java.util.List;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.client.utils.MessageUtil;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageExt;

/** For each request on topic ToJava: asks topic ToPython, replies with that answer and "!", and prints the status. Ends with its input. */
public class RequestReply {
    public static void main(String[] arguments) throws Exception {
        DefaultMQProducer producer = new DefaultMQProducer("java_requests");
        producer.setNamesrvAddr(arguments[0]);
        producer.setMqClientApiTimeout(30_000);
        producer.setSendMsgTimeout(30_000);
        producer.start();
        DefaultMQPushConsumer consumer = new DefaultMQPushConsumer("java_replies");
        consumer.setNamesrvAddr(arguments[0]);
        consumer.setMqClientApiTimeout(30_000);
        consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
        consumer.subscribe("ToJava", "*");
        consumer.registerMessageListener((MessageListenerConcurrently) (requests, context) -> answer(producer, requests));
        consumer.start();
        System.in.read();
        Runtime.getRuntime().halt(0);
    }

    static ConsumeConcurrentlyStatus answer(DefaultMQProducer producer, List<MessageExt> requests) {
        try {
            for (MessageExt request : requests) {
                Message answer = producer.request(new Message("ToPython", request.getBody()), 30_000);
                byte[] body = (new String(answer.getBody()) + "!").getBytes();
                System.out.println(producer.send(MessageUtil.createReplyMessage(request, body)).getSendStatus());
            }
        } catch (Exception error) {
            error.printStackTrace();
            Runtime.getRuntime().halt(1);
        }
        return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
    }
}
