import static java.nio.charset.StandardCharsets.UTF_8;

import com.fasterxml.jackson.databind.*;
import java.io.*;
import java.util.*;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.Consumer;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.cloud.stream.function.StreamBridge;
import org.springframework.context.annotation.Bean;
import org.springframework.messaging.Message;
import org.springframework.messaging.support.MessageBuilder;

/**
 * A Spring Cloud Stream application. Its arguments are its properties, and it has the command send of drivers.py.
 * Each of its two functions fails the first delivery of the body "hard".
 */
@EnableAutoConfiguration
public class Functions {
    static final ObjectMapper JSON = new ObjectMapper();
    static final Set<String> FAILED = ConcurrentHashMap.newKeySet();

    @Bean
    public Consumer<Message<byte[]>> plain() {
        return message -> handle("plain", message);
    }

    @Bean
    public Consumer<Message<byte[]>> retrying() {
        return message -> handle("retrying", message);
    }

    static void handle(String function, Message<byte[]> message) {
        String body = new String(message.getPayload(), UTF_8);
        say(Map.of("client", function, "message", Map.of("body", body)));
        if (body.equals("hard") && FAILED.add(function)) {
            throw new IllegalStateException("the first delivery fails");
        }
    }

    public static void main(String[] arguments) throws IOException {
        StreamBridge bridge = SpringApplication.run(Functions.class, arguments).getBean(StreamBridge.class);
        BufferedReader input = new BufferedReader(new InputStreamReader(System.in, UTF_8));
        for (String line; (line = input.readLine()) != null; ) {
            JsonNode c = JSON.readTree(line);
            byte[] body = c.get("body").asText().getBytes(UTF_8);
            Message<byte[]> message = MessageBuilder.withPayload(body).setHeader("TAGS", c.get("tag").asText()).build();
            try {
                say(Map.of("call", c.get("call"), "ok", bridge.send(c.get("topic").asText(), message)));
            } catch (Exception error) {
                say(Map.of("call", c.get("call"), "error", error + "; " + error.getCause()));
            }
        }
        Runtime.getRuntime().halt(0);
    }

    static void say(Object line) {
        System.out.println(JSON.<JsonNode>valueToTree(line));
    }
}
