package example;

import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;
import org.apache.rocketmq.client.producer.SendResult;
import org.apache.rocketmq.spring.annotation.RocketMQMessageListener;
import org.apache.rocketmq.spring.core.RocketMQListener;
import org.apache.rocketmq.spring.core.RocketMQTemplate;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.stereotype.Component;

@SpringBootApplication
public class Shop {
    static final CountDownLatch RECEIVED = new CountDownLatch(1);

    @Component
    @RocketMQMessageListener(topic = "orders", selectorExpression = "shipped", consumerGroup = "tracking")
    public static class Tracking implements RocketMQListener<String> {
        @Override
        public void onMessage(String body) { // returning acknowledges the message; after an exception, it is retried
            System.out.println("received " + body);
            RECEIVED.countDown();
        }
    }

    public static void main(String[] arguments) throws InterruptedException {
        boolean received;
        try (ConfigurableApplicationContext context = SpringApplication.run(Shop.class, arguments)) {
            RocketMQTemplate template = context.getBean(RocketMQTemplate.class);
            SendResult result = template.syncSend("orders:shipped", "parcel p-17"); // the destination is TOPIC:TAG
            System.out.println("sent " + result.getSendStatus());
            received = RECEIVED.await(60, TimeUnit.SECONDS); // a real service keeps running
        }
        System.exit(received ? 0 : 1);
    }
}
