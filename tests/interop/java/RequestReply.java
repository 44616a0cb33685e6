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
class RequestReply implements Subject {
    public void run(String[] arguments) throws Exception {
        DefaultMQProducer producer = Clients.patientProducer("java_requests");
        producer.start();
        DefaultMQPushConsumer consumer = Clients.patient(Clients.pushConsumer("java_replies"));
        consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
        consumer.subscribe("ToJava", "*");
        consumer.registerMessageListener((MessageListenerConcurrently) (requests, context) -> answer(producer, requests));
        consumer.start();
        Driver.read();
    }

    static ConsumeConcurrentlyStatus answer(DefaultMQProducer producer, List<MessageExt> requests) {
        try {
            for (MessageExt request : requests) {
                Message answer = producer.request(new Message("ToPython", request.getBody()), 30_000);
                byte[] body = (new String(answer.getBody()) + "!").getBytes();
                Driver.say(producer.send(MessageUtil.createReplyMessage(request, body)).getSendStatus());
            }
        } catch (Exception error) {
            error.printStackTrace();
            Runtime.getRuntime().halt(1);
        }
        return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
    }
}
