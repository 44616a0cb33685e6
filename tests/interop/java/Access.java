// Since 5
import java.util.Arrays;
import java.util.List;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;
import org.apache.rocketmq.acl.common.AclClientRPCHook;
import org.apache.rocketmq.acl.common.SessionCredentials;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.exception.MQBrokerException;
import org.apache.rocketmq.client.exception.MQClientException;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.remoting.RPCHook;
import org.apache.rocketmq.tools.admin.DefaultMQAdminExt;
import org.apache.rocketmq.tools.command.MQAdminStartup;
import org.apache.rocketmq.tools.command.SubCommand;
import org.apache.commons.cli.DefaultParser;
import org.apache.commons.cli.Options;

/** Users and policies with mqadmin's commands, and clients of those users. Argument: the broker. It prints what it sees. */
class Access extends MQAdminStartup implements Subject {
    interface Work {
        Object run() throws Exception;
    }

    public void run(String[] arguments) throws Exception {
        String broker = arguments[0], at = "-b " + broker;
        System.setProperty("rocketmq.namesrv.addr", Clients.nameServer);
        System.setOut(Driver.out);  // mqadmin's tables are among the results
        initCommand();
        mqadmin("createUser -c DefaultCluster -u shop -p first");
        mqadmin("createUser " + at + " -u shop -p other");
        mqadmin("updateUser " + at + " -u shop -p shop-secret");
        mqadmin("createAcl " + at + " -s User:shop -r Topic:Shop*,Group:shop -a Pub,Sub -d Allow -i 127.0.0.0/8");
        mqadmin("updateAcl " + at + " -s User:shop -r Topic:ShopOld -a All -d Deny");
        mqadmin("createAcl " + at + " -s User:nobody -r Topic:Shop -a Pub -d Allow");
        mqadmin("getUser " + at + " -u shop");
        mqadmin("listUser " + at + " -f sho");
        mqadmin("getAcl " + at + " -s User:shop");
        mqadmin("listAcl " + at + " -r Old");

        DefaultMQProducer shop = producer(user("shop", "shop-secret"));
        for (String topic : List.of("ShopNew", "ShopOld", "Bank")) {
            say("send " + topic, () -> shop.send(new Message(topic, "", "\u94a5\u5319", "paid".getBytes())).getSendStatus());
        }
        say("batch", () -> shop.send(List.of(new Message("ShopNew", new byte[5000]))).getSendStatus());
        say("wrong password", () -> producer(user("shop", "first")).send(new Message("ShopNew", new byte[1])));
        say("unsigned", () -> producer(null).send(new Message("ShopNew", new byte[1])));
        say("retry", Access::consumeTwice);
        DefaultMQAdminExt admin = new DefaultMQAdminExt(user("shop", "shop-secret"));
        admin.start();
        say("users", () -> admin.listUser(broker, null));
        say("configuration", () -> admin.getBrokerConfig(broker).isEmpty());

        mqadmin("deleteAcl " + at + " -s User:shop -r Topic:ShopOld");
        say("send ShopOld", () -> shop.send(new Message("ShopOld", new byte[1])).getSendStatus());
        mqadmin("updateUser " + at + " -u shop -s disable");
        say("disabled", () -> shop.send(new Message("ShopNew", new byte[1])));
        mqadmin("deleteUser -c DefaultCluster -u shop");
        mqadmin("getUser " + at + " -u shop");
        mqadmin("listAcl " + at);
    }

    static RPCHook user(String name, String password) {
        return new AclClientRPCHook(new SessionCredentials(name, password));
    }

    static void mqadmin(String line) {
        String[] words = line.split(" ");
        SubCommand command = SUB_COMMANDS.stream().filter(one -> one.commandName().equals(words[0])).findFirst().get();
        Options options = command.buildCommandlineOptions(new Options());
        say(words[0], () -> {
            command.execute(new DefaultParser().parse(options, Arrays.copyOfRange(words, 1, words.length)), options, user("root", "root-secret"));
            return "done";
        });
    }

    static DefaultMQProducer producer(RPCHook user) throws Exception {
        DefaultMQProducer producer = Clients.patientProducer("p", user);
        producer.start();
        return producer;
    }

    static Object consumeTwice() throws Exception {
        BlockingQueue<String> again = new LinkedBlockingQueue<>();
        DefaultMQPushConsumer consumer = Clients.pushConsumer("shop", user("shop", "shop-secret"));
        consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
        consumer.setPollNameServerInterval(500);
        consumer.subscribe("ShopNew", "*");
        consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
            String body = new String(messages.get(0).getBody());
            context.setDelayLevelWhenNextConsume(1);
            if (body.equals("paid") && messages.get(0).getReconsumeTimes() == 0) {
                return ConsumeConcurrentlyStatus.RECONSUME_LATER;
            }
            if (body.equals("paid")) {
                again.add(body);
            }
            return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
        });
        consumer.start();
        try {
            return again.poll(60, TimeUnit.SECONDS);
        } finally {
            consumer.shutdown();
        }
    }

    static void say(String what, Work work) {
        Object result;
        try {
            result = work.run();
        } catch (Exception error) {
            Throwable cause = error;
            while (cause.getCause() != null) {
                cause = cause.getCause();
            }
            result = cause instanceof MQBrokerException ? "code " + ((MQBrokerException) cause).getResponseCode()
                : cause instanceof MQClientException ? "code " + ((MQClientException) cause).getResponseCode() : cause;
        }
        Driver.say(what + ": " + result);
    }
}
