// Single public calls of any number of Go clients, side by side, in the protocol of grpc_clients/drivers.py. oracle/ sends them.
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"reflect"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/apache/rocketmq-client-go/v2"
	"github.com/apache/rocketmq-client-go/v2/consumer"
	"github.com/apache/rocketmq-client-go/v2/primitive"
	"github.com/apache/rocketmq-client-go/v2/producer"
	"github.com/apache/rocketmq-client-go/v2/rlog"
)

type command struct {
	Call, Queue, Count, Level                                                                 int
	Offset                                                                                    int64
	Retries                                                                                   int32
	Verb, Client, Kind, Endpoint, Topic, Group, Instance, Filter, Way, Body, Tag, Transaction string
	Sql, First                                                                                bool
	Keys                                                                                      []string
	Properties                                                                                map[string]string
}

type object = map[string]any

// A started client.
type target func(c command) (any, error)

var (
	ctx     = context.Background()
	clients sync.Map
	output  sync.Mutex
)

func say(line object) {
	text, _ := json.Marshal(line)
	output.Lock()
	defer output.Unlock()
	fmt.Println(string(text))
}

func queue(c command) *primitive.MessageQueue {
	return &primitive.MessageQueue{Topic: c.Topic, BrokerName: "broker-a", QueueId: c.Queue}
}

func views(messages []*primitive.MessageExt) []object {
	found := []object{}
	for _, m := range messages {
		found = append(found, object{"body": string(m.Body), "tag": m.GetTags(), "keys": strings.Fields(m.GetKeys()),
			"properties": object{"colour": m.GetProperty("colour")}, "attempt": m.ReconsumeTimes + 1,
			"queue": m.Queue.QueueId, "offset": m.QueueOffset})
	}
	return found
}

// The properties `outcome` and `check` decide a transaction.
type outcomes struct{}

var states = map[string]primitive.LocalTransactionState{
	"commit": primitive.CommitMessageState, "rollback": primitive.RollbackMessageState, "open": primitive.UnknowState,
}

func (outcomes) ExecuteLocalTransaction(m *primitive.Message) primitive.LocalTransactionState {
	return states[m.GetProperty("outcome")]
}

func (outcomes) CheckLocalTransaction(m *primitive.MessageExt) primitive.LocalTransactionState {
	return states[m.GetProperty("check")]
}

func messages(c command) (batch []*primitive.Message) {
	for _, body := range strings.Fields(c.Body) {
		m := primitive.NewMessage(c.Topic, []byte(body)).WithTag(c.Tag).WithKeys(c.Keys)
		for name, value := range c.Properties {
			m.WithProperty(name, value)
		}
		if c.Level > 0 {
			m.WithDelayTimeLevel(c.Level)
		}
		m.Queue = queue(c)
		batch = append(batch, m)
	}
	return batch
}

func sent(r *primitive.SendResult, err error) (any, error) {
	if err != nil {
		return nil, err
	}
	if r.MessageQueue == nil {
		return object{"status": r.Status}, nil
	}
	return object{"status": r.Status, "queue": r.MessageQueue.QueueId, "offset": r.QueueOffset}, nil
}

func send(p rocketmq.Producer, c command) (result any, err error) {
	switch c.Way {
	case "oneway":
		return true, p.SendOneWay(ctx, messages(c)...)
	case "async":
		done := make(chan struct{})
		callback := func(_ context.Context, r *primitive.SendResult, failure error) {
			result, err = sent(r, failure)
			close(done)
		}
		if refused := p.SendAsync(ctx, callback, messages(c)...); refused != nil {
			return nil, refused
		}
		<-done
		return result, err
	}
	return sent(p.SendSync(ctx, messages(c)...))
}

// Transactions need a producer of their own, which starts with the first one.
func openProducer(c command) (target, error) {
	options := func(name string) []producer.Option {
		return []producer.Option{producer.WithNameServer([]string{c.Endpoint}), producer.WithGroupName(c.Group + name),
			producer.WithInstanceName(c.Client + name), producer.WithQueueSelector(producer.NewManualQueueSelector())}
	}
	p, err := rocketmq.NewProducer(options("-producer")...)
	if err != nil {
		return nil, err
	}
	var transactions rocketmq.TransactionProducer
	return func(c command) (any, error) {
		if c.Verb == "close" {
			if transactions != nil {
				transactions.Shutdown()
			}
			return true, p.Shutdown()
		}
		if c.Transaction == "" {
			return send(p, c)
		}
		if transactions == nil {
			transactions, _ = rocketmq.NewTransactionProducer(outcomes{}, options("-transactions")...)
			if err := transactions.Start(); err != nil {
				return nil, err
			}
		}
		m := messages(c)[0]
		m.WithProperty("outcome", c.Transaction)
		result, err := transactions.SendMessageInTransaction(ctx, m)
		if err != nil {
			return nil, err
		}
		return sent(result.SendResult, nil)
	}, p.Start()
}

func consumerOptions(c command) []consumer.Option {
	options := []consumer.Option{consumer.WithNameServer([]string{c.Endpoint}), consumer.WithGroupName(c.Group),
		consumer.WithInstance(c.Client), consumer.WithConsumerOrder(c.Kind == "orderly")}
	if c.Kind == "broadcast" { // the instance names the file of the offsets
		options = append(options, consumer.WithConsumerModel(consumer.BroadCasting), consumer.WithInstance(c.Instance))
	}
	if c.First {
		options = append(options, consumer.WithConsumeFromWhere(consumer.ConsumeFromFirstOffset))
	}
	if c.Retries > 0 {
		options = append(options, consumer.WithMaxReconsumeTimes(c.Retries))
	}
	return options
}

func selector(c command) consumer.MessageSelector {
	if c.Sql {
		return consumer.MessageSelector{Type: consumer.SQL92, Expression: c.Filter}
	}
	return consumer.MessageSelector{Type: consumer.TAG, Expression: c.Filter}
}

// The number of the topic's queues that a consumer has begun to read. No public call tells it.
func assigned(client any, topic string) (count int) {
	table := reflect.ValueOf(client).Elem().FieldByName("processQueueTable").Addr().UnsafePointer()
	(*sync.Map)(table).Range(func(key, _ any) bool {
		if key.(primitive.MessageQueue).Topic == topic {
			count++
		}
		return true
	})
	return count
}

// The listener fails a message as often as its property `failures` says.
func openPush(c command) (target, error) {
	push, err := rocketmq.NewPushConsumer(consumerOptions(c)...)
	if err != nil {
		return nil, err
	}
	push.Subscribe(c.Topic, selector(c), func(_ context.Context, batch ...*primitive.MessageExt) (consumer.ConsumeResult, error) {
		say(object{"client": c.Client, "message": views(batch)[0]})
		if failures, _ := strconv.Atoi(batch[0].GetProperty("failures")); int(batch[0].ReconsumeTimes) >= failures {
			return consumer.ConsumeSuccess, nil
		}
		if c.Kind == "orderly" {
			return consumer.SuspendCurrentQueueAMoment, nil
		}
		return consumer.ConsumeRetryLater, nil
	})
	return func(c command) (any, error) {
		if c.Verb == "assigned" {
			return assigned(push, c.Topic), nil
		}
		return true, push.Shutdown()
	}, push.Start()
}

func openPull(c command) (target, error) {
	pull, err := rocketmq.NewPullConsumer(consumerOptions(c)...)
	if err != nil {
		return nil, err
	}
	pull.Subscribe(c.Topic, selector(c))
	return func(c command) (any, error) {
		switch c.Verb {
		case "assigned":
			return assigned(pull, c.Topic), nil
		case "receive":
			request, err := pull.Poll(ctx, 200*time.Millisecond)
			if err != nil { // its only error says that there is no message
				return views(nil), nil
			}
			pull.ACK(ctx, request, consumer.ConsumeSuccess)
			return views(request.GetMsgList()), nil
		case "pull":
			r, err := pull.PullFrom(ctx, queue(c), c.Offset, c.Count)
			if err != nil {
				return nil, err
			}
			return object{"status": r.Status, "next": r.NextBeginOffset, "min": r.MinOffset, "max": r.MaxOffset,
				"messages": views(r.GetMessageExts())}, nil
		case "commit":
			return true, errors.Join(pull.UpdateOffset(queue(c), c.Offset), pull.PersistOffset(ctx, c.Topic))
		}
		return true, pull.Shutdown()
	}, pull.Start()
}

func execute(c command) (any, error) {
	if c.Verb != "open" {
		client, started := clients.Load(c.Client)
		if !started {
			return nil, errors.New("the client has not started")
		}
		if c.Verb == "close" {
			clients.Delete(c.Client)
		}
		return client.(target)(c)
	}
	open := openPush
	switch c.Kind {
	case "producer":
		open = openProducer
	case "poller":
		open = openPull
	}
	client, err := open(c)
	if err == nil {
		clients.Store(c.Client, client)
	}
	return true, err
}

func main() {
	rlog.SetLogLevel("error")
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		var c command
		if err := json.Unmarshal(lines.Bytes(), &c); err != nil {
			panic(err)
		}
		go func() {
			if result, err := execute(c); err != nil {
				say(object{"call": c.Call, "error": err.Error()})
			} else {
				say(object{"call": c.Call, "ok": result})
			}
		}()
	}
}
