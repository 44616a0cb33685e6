// Since 5
import java.util.*;
import java.util.concurrent.*;
import java.util.concurrent.locks.*;
import org.apache.rocketmq.client.ClientConfig;
import org.apache.rocketmq.client.consumer.*;
import org.apache.rocketmq.client.consumer.listener.*;
import org.apache.rocketmq.client.producer.*;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.*;

/** The load of `interop.healing`. Each line of output is an event for `healing_history`. Each line of input is a command. */
class Healing implements Subject {
    static final int KEYS = 8;
    static final ReentrantReadWriteLock sending = new ReentrantReadWriteLock(true);
    static final Map<String, LocalTransactionState> outcomes = new ConcurrentHashMap<>();
    static int pollMs, membersMade;

    interface Send { SendResult send(Message message, int number) throws Exception; }

    public void run(String[] arguments) throws Exception {
        pollMs = Integer.parseInt(arguments[0]);
        Clients.warmUp(configured(Clients.producer("first")), "work");
        Deque<DefaultMQPushConsumer> members = new ArrayDeque<>();
        for (String group : List.of("push", "orderly", "pop", "push", "orderly")) members.add(consumer(group));
        produce();
        for (String command; (command = Driver.read()) != null; say("done", command)) {
            if (command.equals("pause")) sending.writeLock().lock();
            else if (command.equals("resume")) sending.writeLock().unlock();
            else {
                members.peek().shutdown();
                members.add(consumer(members.poll().getConsumerGroup()));
            }
        }
    }

    static <C extends ClientConfig> C configured(C client) {
        client.setPollNameServerInterval(pollMs);
        client.setHeartbeatBrokerInterval(pollMs);
        return client;
    }

    static void produce() throws Exception {
        TransactionMQProducer producer = configured(Clients.transactionProducer("healing"));
        producer.setTransactionListener(new TransactionListener() {
            public LocalTransactionState executeLocalTransaction(Message message, Object number) {
                boolean commits = (int) number % 3 != 0;
                say(commits ? "committed" : "rolled_back", message.getKeys());
                outcomes.put(message.getKeys(), commits ? LocalTransactionState.COMMIT_MESSAGE : LocalTransactionState.ROLLBACK_MESSAGE);
                return (int) number % 5 == 0 ? LocalTransactionState.UNKNOW : outcomes.get(message.getKeys());
            }

            public LocalTransactionState checkLocalTransaction(MessageExt message) {
                return outcomes.getOrDefault(message.getKeys(), LocalTransactionState.UNKNOW);
            }
        });
        producer.start();
        sender("plain", 40, (message, number) -> producer.send(message));
        sender("async", 200, (message, number) -> {
            CompletableFuture<SendResult> result = new CompletableFuture<>();
            producer.send(message, new SendCallback() {
                public void onSuccess(SendResult sent) { result.complete(sent); }
                public void onException(Throwable error) { result.completeExceptionally(error); }
            });
            return result.get(60, TimeUnit.SECONDS);
        });
        sender("ordered", 40, (message, number) -> producer.send(message, (queues, m, x) -> queues.get(number % KEYS % queues.size()), null));
        sender("timer", 200, (message, number) -> {
            message.setDeliverTimeMs(System.currentTimeMillis() + 1000L * (2 + number % 40));
            say("due", message.getKeys(), message.getDeliverTimeMs());
            return producer.send(message);
        });
        sender("delayed", 200, (message, number) -> {
            message.setDelayTimeLevel(1 + number % 3);
            return producer.send(message);
        });
        sender("transaction", 100, (message, number) -> {
            try {
                return producer.sendMessageInTransaction(message, number);
            } finally {
                outcomes.putIfAbsent(message.getKeys(), LocalTransactionState.ROLLBACK_MESSAGE);
            }
        });
    }

    /** An ordered message is sent until it is acknowledged, because its successors must not pass it. */
    static void sender(String kind, int pauseMs, Send send) {
        boolean ordered = kind.equals("ordered");
        new Thread(() -> {
            for (int number = 0; ; sleep(pauseMs)) {
                Message message = new Message(ordered ? "orders" : "work", kind, kind + "-" + number, new byte[200]);
                message.putUserProperty("origin", "healing");
                sending.readLock().lock();
                try {
                    SendResult result = send.send(message, number);
                    say("sent", message.getKeys(), result.getSendStatus());
                    if (ordered) say("placed", message.getKeys(), result.getMessageQueue().getQueueId());
                    number++;
                } catch (Exception error) {
                    say("failed", message.getKeys(), (error + " " + error.getCause()).replace('\n', ' '));
                    if (!ordered) number++;
                } finally {
                    sending.readLock().unlock();
                }
            }
        }).start();
    }

    /** Handlers take time, so that a fault finds messages that are fetched and not handled. Some messages fail once. */
    static DefaultMQPushConsumer consumer(String group) throws Exception {
        DefaultMQPushConsumer consumer = configured(Clients.pushConsumer(group));
        consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
        consumer.setAwaitTerminationMillisWhenShutdown(5000);
        consumer.setClientRebalance(!group.equals("pop"));
        consumer.setPopInvisibleTime(10_000);
        consumer.subscribe(group.equals("orderly") ? "orders" : "work", "*");
        String member = group + " member-" + membersMade++;
        if (group.equals("orderly")) consumer.registerMessageListener((MessageListenerOrderly) (messages, context) -> {
            MessageExt message = messages.get(0);
            say("began", message.getKeys(), member + " " + message.getQueueId());
            sleep(message.getQueueOffset() % 41 == 40 ? 2000 : 20);
            say("handled", message.getKeys(), member);
            return ConsumeOrderlyStatus.SUCCESS;
        });
        else consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
            MessageExt message = messages.get(0);
            sleep(message.getKeys().endsWith("33") ? 1500 : 20);
            if (message.getKeys().endsWith("77") && message.getReconsumeTimes() == 0) return ConsumeConcurrentlyStatus.RECONSUME_LATER;
            say("handled", message.getKeys(), group);
            return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
        });
        consumer.start();
        return consumer;
    }

    static void sleep(int ms) {
        LockSupport.parkNanos(ms * 1_000_000L);
    }

    static synchronized void say(String event, String key, Object... detail) {
        Driver.say(System.currentTimeMillis() + " " + event + " " + key + " " + (detail.length > 0 ? detail[0] : ""));
    }
}
