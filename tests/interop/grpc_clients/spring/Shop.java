import static java.nio.charset.StandardCharsets.UTF_8;

import com.fasterxml.jackson.databind.*;
import java.io.*;
import java.time.Duration;
import java.util.*;
import org.apache.rocketmq.client.annotation.RocketMQMessageListener;
import org.apache.rocketmq.client.apis.consumer.ConsumeResult;
import org.apache.rocketmq.client.apis.message.MessageView;
import org.apache.rocketmq.client.apis.producer.SendReceipt;
import org.apache.rocketmq.client.core.*;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.context.annotation.Import;

/**
 * A Spring Boot application with the starter's template and one listener. Its arguments are its properties.
 * It has these commands of drivers.py: send, and receive, which also acknowledges. Its listener is the client "listener".
 */
@EnableAutoConfiguration
@Import(Shop.Listener.class)
public class Shop {
    static final ObjectMapper JSON = new ObjectMapper();

    @RocketMQMessageListener(consumerGroup = "listener", tag = "*", requestTimeout = 30)
    public static class Listener implements RocketMQListener {
        @Override
        public ConsumeResult consume(MessageView m) {
            say(Map.of("client", "listener", "message", view(m)));
            return ConsumeResult.SUCCESS;
        }
    }

    public static void main(String[] arguments) throws IOException {
        RocketMQClientTemplate template = SpringApplication.run(Shop.class, arguments).getBean(RocketMQClientTemplate.class);
        BufferedReader input = new BufferedReader(new InputStreamReader(System.in, UTF_8));
        for (String line; (line = input.readLine()) != null; ) {
            JsonNode c = JSON.readTree(line);
            try {
                say(Map.of("call", c.get("call"), "ok", c.get("verb").asText().equals("send") ? send(template, c) : receive(template, c)));
            } catch (Exception error) {
                say(Map.of("call", c.get("call"), "error", error + "; " + error.getCause()));
            }
        }
        Runtime.getRuntime().halt(0);
    }

    static void say(Object line) {
        System.out.println(JSON.<JsonNode>valueToTree(line));
    }

    static Object send(RocketMQClientTemplate template, JsonNode c) throws Exception {
        String topic = c.get("topic").asText(), body = c.get("body").asText();
        SendReceipt receipt;
        if (c.has("order")) {
            receipt = template.syncSendFifoMessage(topic, body, c.get("order").asText());
        } else if (c.has("due")) {
            receipt = template.syncSendDelayMessage(topic, body, Duration.ofMillis(c.get("due").asLong() - System.currentTimeMillis()));
        } else {
            receipt = template.syncSendNormalMessage(topic, body);
        }
        return Map.of("id", receipt.getMessageId().toString());
    }

    static Object receive(RocketMQClientTemplate template, JsonNode c) throws Exception {
        List<Object> views = new ArrayList<>();
        for (MessageView m : template.receive(c.get("count").asInt(), Duration.ofSeconds(c.get("seconds").asInt()))) {
            template.ack(m);
            views.add(view(m));
        }
        return views;
    }

    static Object view(MessageView m) {
        return Map.of(
            "id", m.getMessageId().toString(), "body", UTF_8.decode(m.getBody()).toString(), "order", m.getMessageGroup().orElse(""),
            "delayed", m.getDeliveryTimestamp().isPresent());
    }
}
