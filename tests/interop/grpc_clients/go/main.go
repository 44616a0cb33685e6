// The official gRPC client for Go. drivers.py describes the commands.
package main

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"os"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	mq "github.com/apache/rocketmq-clients/golang/v5"
	"github.com/apache/rocketmq-clients/golang/v5/credentials"
)

type command struct {
	Call, Count, Seconds                         int32
	Verb, Client, Kind, Endpoint, User, Password string
	Topic, Group, Filter, Body, Order            string
	Transaction, Handle                          string
	Tag, Lite                                    *string
	Sql, Future                                  bool
	Keys                                         []string
	Properties                                   map[string]string
	Due                                          int64
	Priority                                     *int32
}

type object = map[string]any

var (
	clients, received sync.Map
	output            sync.Mutex
	ctx               = context.Background()
)

func main() {
	for input := json.NewDecoder(os.Stdin); input.More(); {
		var c command
		check(input.Decode(&c))
		go func() {
			defer func() {
				if err := recover(); err != nil {
					say(object{"call": c.Call, "error": fmt.Sprint(err)})
				}
			}()
			say(object{"call": c.Call, "ok": run(c)})
		}()
	}
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func say(line object) {
	output.Lock()
	defer output.Unlock()
	check(json.NewEncoder(os.Stdout).Encode(line))
}

func run(c command) any {
	client, _ := clients.Load(c.Client)
	message, _ := received.Load(c.Handle)
	invisible := time.Duration(c.Seconds) * time.Second
	switch c.Verb {
	case "open":
		made := build(c)
		check(made.Start())
		if c.Lite != nil {
			check(made.(mq.LitePushConsumer).SubscribeLite(*c.Lite))
		}
		clients.Store(c.Client, made)
	case "send":
		receipt := send(client.(mq.Producer), c)[0]
		return object{"id": receipt.MessageID, "handle": receipt.RecallHandle}
	case "recall":
		return must(client.(mq.Producer).Recall(ctx, c.Topic, c.Handle))
	case "receive":
		views := []object{}
		messages, err := client.(mq.SimpleConsumer).Receive(ctx, c.Count, invisible)
		if status, ok := mq.AsErrRpcStatus(err); ok && status.GetCode() == 40401 { // this client reports "no message" as an error
			return views
		}
		for _, m := range must(messages, err) {
			one := view(m)
			one["handle"] = rand.Text()
			received.Store(one["handle"], m)
			views = append(views, one)
		}
		return views
	case "ack":
		check(client.(mq.SimpleConsumer).Ack(ctx, message.(*mq.MessageView)))
	case "hide":
		check(client.(mq.SimpleConsumer).ChangeInvisibleDuration(message.(*mq.MessageView), invisible))
	case "close":
		check(client.(interface{ GracefulStop() error }).GracefulStop())
	}
	return true
}

func build(c command) interface{ Start() error } {
	user := &credentials.SessionCredentials{AccessKey: c.User, AccessSecret: c.Password}
	config := &mq.Config{Endpoint: c.Endpoint, ConsumerGroup: c.Group, Credentials: user}
	filters := map[string]*mq.FilterExpression{c.Topic: mq.NewFilterExpression(c.Filter)}
	if c.Sql {
		filters[c.Topic] = mq.NewFilterExpressionWithType(c.Filter, mq.SQL92)
	}
	var calls sync.Map
	listener := mq.WithPushMessageListener(&mq.FuncMessageListener{Consume: func(m *mq.MessageView) mq.ConsumerResult {
		say(object{"client": c.Client, "message": view(m)})
		seconds, _ := strconv.Atoi(m.GetProperties()["seconds"])
		time.Sleep(time.Duration(seconds) * time.Second)
		count, _ := calls.LoadOrStore(m.GetMessageId(), new(atomic.Int64))
		if failures, _ := strconv.Atoi(m.GetProperties()["failures"]); count.(*atomic.Int64).Add(1) > int64(failures) {
			return mq.SUCCESS
		}
		return mq.FAILURE
	}})
	checker := &mq.TransactionChecker{Check: func(m *mq.MessageView) mq.TransactionResolution {
		say(object{"client": c.Client, "message": view(m)})
		if m.GetProperties()["check"] == "commit" {
			return mq.COMMIT
		}
		return mq.ROLLBACK
	}}
	switch c.Kind {
	case "producer":
		return must(mq.NewProducer(config, mq.WithTopics(c.Topic), mq.WithTransactionChecker(checker)))
	case "simple":
		await := mq.WithSimpleAwaitDuration(time.Duration(c.Seconds) * time.Second)
		return must(mq.NewSimpleConsumer(config, mq.WithSimpleSubscriptionExpressions(filters), await))
	case "push":
		return must(mq.NewPushConsumer(config, mq.WithPushSubscriptionExpressions(filters), listener))
	case "lite_push":
		return must(mq.NewLitePushConsumer(config, mq.NewLitePushConsumerConfig(c.Topic, time.Minute), listener))
	}
	panic(c.Kind)
}

func send(producer mq.Producer, c command) (receipts []*mq.SendReceipt) {
	m := &mq.Message{Topic: c.Topic, Body: []byte(c.Body), Tag: c.Tag, LiteTopic: c.Lite}
	m.SetKeys(c.Keys...)
	for name, value := range c.Properties {
		m.AddProperty(name, value)
	}
	if c.Order != "" {
		m.SetMessageGroup(c.Order)
	}
	if c.Due != 0 {
		m.SetDelayTimestamp(time.UnixMilli(c.Due))
	}
	if c.Priority != nil {
		check(m.SetPriority(*c.Priority))
	}
	if c.Future {
		done := make(chan error, 1)
		producer.SendAsync(ctx, m, func(_ context.Context, found []*mq.SendReceipt, err error) {
			receipts = found
			done <- err
		})
		check(<-done)
		return receipts
	}
	if c.Transaction == "" {
		return must(producer.Send(ctx, m))
	}
	transaction := producer.BeginTransaction()
	receipts = must(producer.SendWithTransaction(ctx, m, transaction))
	switch c.Transaction {
	case "commit":
		check(transaction.Commit())
	case "rollback":
		check(transaction.RollBack())
	}
	return receipts
}

func view(m *mq.MessageView) object {
	return object{
		"id": m.GetMessageId(), "topic": m.GetTopic(), "body": string(m.GetBody()), "tag": m.GetTag(), "keys": m.GetKeys(),
		"properties": m.GetProperties(), "attempt": m.GetDeliveryAttempt(), "born": millis(m.GetBornTimestamp()), "host": m.GetBornHost(),
		"order": m.GetMessageGroup(), "due": millis(m.GetDeliveryTimestamp()), "lite": m.GetLiteTopic(),
	}
}

func millis(moment *time.Time) any {
	if moment == nil {
		return nil
	}
	return moment.UnixMilli()
}
