// The official Go client against a running name server. It prints what it saw as one JSON line; test_older_clients.py judges it.
// With the name server as its only argument, it follows the script of test_habits.py instead.
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"os"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/apache/rocketmq-client-go/v2"
	"github.com/apache/rocketmq-client-go/v2/admin"
	"github.com/apache/rocketmq-client-go/v2/consumer"
	"github.com/apache/rocketmq-client-go/v2/primitive"
	"github.com/apache/rocketmq-client-go/v2/producer"
)

var (
	ctx         = context.Background()
	nameServers []string
	lock        sync.Mutex
	seen        = map[string][]string{}
)

func check(err error) {
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

func note(name string, format string, values ...any) {
	lock.Lock()
	defer lock.Unlock()
	seen[name] = append(seen[name], fmt.Sprintf(format, values...))
}

func count(name string) int {
	lock.Lock()
	defer lock.Unlock()
	return len(seen[name])
}

func message(topic string, body string) *primitive.Message {
	return primitive.NewMessage(topic, []byte(body)).WithTag("red")
}

func sent(result *primitive.SendResult, err error) {
	check(err)
	if result.Status != primitive.SendOK {
		check(fmt.Errorf("send: %v", result))
	}
}

func createTopic(broker string) {
	tool, err := admin.NewAdmin(admin.WithResolver(primitive.NewPassthroughResolver(nameServers)))
	check(err)
	check(tool.CreateTopic(ctx, admin.WithTopicCreate("Made"), admin.WithBrokerAddrCreate(broker)))
	topics, err := tool.FetchAllTopicList(ctx)
	check(err)
	for _, name := range topics.TopicList {
		note("topics", "%s", name)
	}
	check(tool.Close())
}

func producerOptions(group string, more ...producer.Option) []producer.Option {
	return append(more, producer.WithNameServer(nameServers), producer.WithGroupName(group), producer.WithInstanceName(group),
		producer.WithSendMsgTimeout(30*time.Second))
}

func send() {
	p, err := rocketmq.NewProducer(producerOptions("sender")...)
	check(err)
	check(p.Start())
	var batch []*primitive.Message
	for i := 0; i < 10; i++ {
		sent(p.SendSync(ctx, message("All", fmt.Sprint("sync-", i))))
		check(p.SendAsync(ctx, func(_ context.Context, result *primitive.SendResult, err error) {
			sent(result, err)
			note("callbacks", "SEND_OK")
		}, message("All", fmt.Sprint("async-", i))))
		batch = append(batch, message("All", fmt.Sprint("batch-", i)))
	}
	sent(p.SendSync(ctx, batch...))
	check(p.SendOneWay(ctx, message("All", "oneway")))
	sent(p.SendSync(ctx, message("All", "other tag").WithTag("blue")))
	sent(p.SendSync(ctx, message("Delayed", "late").WithDelayTimeLevel(2)))
}

// Each message has a tag, and a key and a property of its own. Half of them are in batches.
func sendOrdinary() {
	p, err := rocketmq.NewProducer(producerOptions("ordinary")...)
	check(err)
	check(p.Start())
	var batch []*primitive.Message
	for i := 0; i < 4000; i++ {
		m := message("Made", strings.Repeat("x", 1024)).WithTag([]string{"paid", "已发货"}[i/2%2]).WithKeys([]string{fmt.Sprint("order-", i)})
		m.WithProperty("link", fmt.Sprint("/orders?a=<1>&id=", i))
		if i%2 == 0 {
			sent(p.SendSync(ctx, m))
		} else if batch = append(batch, m); len(batch) == 4 {
			sent(p.SendSync(ctx, batch...))
			batch = nil
		}
	}
}

type byKey struct{}

func (byKey) Select(m *primitive.Message, queues []*primitive.MessageQueue, _ string) *primitive.MessageQueue {
	return queues[m.Body[0]-'0']
}

func sendInOrder() {
	p, err := rocketmq.NewProducer(producerOptions("selector", producer.WithQueueSelector(byKey{}))...)
	check(err)
	check(p.Start())
	for i := 0; i < 20; i++ {
		sent(p.SendSync(ctx, message("Ordered", fmt.Sprint(i%2, "-", i/2))))
	}
}

// A body names the outcome of the local transaction, and then the answer to a check.
type outcomes struct{}

var states = map[string]primitive.LocalTransactionState{
	"commit": primitive.CommitMessageState, "rollback": primitive.RollbackMessageState, "unknown": primitive.UnknowState,
}

func (outcomes) ExecuteLocalTransaction(m *primitive.Message) primitive.LocalTransactionState {
	return states[strings.Split(string(m.Body), "-")[0]]
}

func (outcomes) CheckLocalTransaction(m *primitive.MessageExt) primitive.LocalTransactionState {
	note("checked", "%s", m.Body)
	return states[strings.Split(string(m.Body), "-")[1]]
}

func sendInTransactions() {
	p, err := rocketmq.NewTransactionProducer(outcomes{}, producerOptions("transactions")...)
	check(err)
	check(p.Start())
	for _, body := range []string{"rollback-rollback", "commit-commit", "unknown-rollback", "unknown-commit"} {
		result, err := p.SendMessageInTransaction(ctx, message("Transactions", body))
		check(err)
		sent(result.SendResult, nil)
	}
}

func consumerOptions(group string, name string, more ...consumer.Option) []consumer.Option {
	return append(more, consumer.WithNameServer(nameServers), consumer.WithGroupName(group), consumer.WithInstance(name),
		consumer.WithConsumeFromWhere(consumer.ConsumeFromFirstOffset))
}

var red = consumer.MessageSelector{Type: consumer.TAG, Expression: "red"}

// The consumer notes each message under `name`. It fails the first delivery of the body `failing`.
func push(group string, name string, topic string, failing string, more ...consumer.Option) {
	c, err := rocketmq.NewPushConsumer(consumerOptions(group, name, more...)...)
	check(err)
	check(c.Subscribe(topic, red, func(_ context.Context, ms ...*primitive.MessageExt) (consumer.ConsumeResult, error) {
		m := ms[0]
		note(name, "%s %d %d %d", m.Body, m.Queue.QueueId, m.ReconsumeTimes, m.StoreTimestamp-m.BornTimestamp)
		if string(m.Body) != failing || m.ReconsumeTimes > 0 {
			return consumer.ConsumeSuccess, nil
		}
		if name == "orderly" {
			return consumer.SuspendCurrentQueueAMoment, nil
		}
		return consumer.ConsumeRetryLater, nil
	}))
	check(c.Start())
}

func pull() {
	c, err := rocketmq.NewPullConsumer(consumerOptions("pull", "pull")...)
	check(err)
	check(c.Subscribe("All", red))
	check(c.Start())
	for count("pull") < 31 {
		request, err := c.Poll(ctx, time.Second)
		if consumer.IsNoNewMsgError(err) {
			continue
		}
		check(err)
		for _, m := range request.GetMsgList() {
			note("pull", "%s", m.Body)
		}
		c.ACK(ctx, request, consumer.ConsumeSuccess)
	}
}

// A key is the place of a queue. A message without one goes to the first.
type byPlace struct{}

func (byPlace) Select(m *primitive.Message, queues []*primitive.MessageQueue, _ string) *primitive.MessageQueue {
	place, _ := strconv.Atoi(m.GetShardingKey())
	return queues[place]
}

// A consumer with default settings fails each message. Each line of the input is a send: topic, body, and perhaps a key.
func followScript() {
	c, err := rocketmq.NewPushConsumer(consumer.WithNameServer(nameServers), consumer.WithGroupName("failing"), consumer.WithInstance("failing"))
	check(err)
	check(c.Subscribe("Failing", consumer.MessageSelector{}, func(context.Context, ...*primitive.MessageExt) (consumer.ConsumeResult, error) {
		return consumer.ConsumeRetryLater, nil
	}))
	check(c.Start())
	p, err := rocketmq.NewProducer(producerOptions("script", producer.WithQueueSelector(byPlace{}))...)
	check(err)
	check(p.Start())
	lines := bufio.NewScanner(os.Stdin)
	for lines.Scan() {
		words := strings.Fields(lines.Text())
		m := message(words[0], words[1])
		if len(words) > 2 {
			m.WithShardingKey(words[2])
		}
		if _, err := p.SendSync(ctx, m); err != nil {
			fmt.Println(words, err)
		}
	}
}

func main() {
	nameServers = []string{os.Args[1]}
	if len(os.Args) == 2 {
		followScript()
		return
	}
	createTopic(os.Args[2])
	if len(os.Args) == 3 {
		sendOrdinary()
		return
	}
	send()
	sendInOrder()
	sendInTransactions()
	push("push", "push", "All", "sync-7")
	push("orderly", "orderly", "Ordered", "1-3", consumer.WithConsumerOrder(true))
	push("delayed", "delayed", "Delayed", "")
	push("committed", "committed", "Transactions", "")
	for _, name := range []string{"first", "second"} {
		push("broadcast", name, "All", "", consumer.WithConsumerModel(consumer.BroadCasting))
	}
	go pull()
	var expected map[string]int
	check(json.Unmarshal([]byte(os.Args[3]), &expected))
	end := time.Now().Add(90 * time.Second)
	for name, wanted := range expected {
		for count(name) < wanted && time.Now().Before(end) {
			time.Sleep(20 * time.Millisecond)
		}
	}
	lock.Lock()
	out, _ := json.Marshal(seen)
	fmt.Println(string(out))
}
