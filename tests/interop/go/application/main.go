// An application with the Go client's default settings. `interop/applications.py` describes it, and judges its lines.
// Arguments: NAMESRV NAME. It ends with its standard input; a line there ends only the sends.
package main

import (
	"bufio"
	"context"
	"fmt"
	"os"
	"strings"
	"sync/atomic"
	"time"

	"github.com/apache/rocketmq-client-go/v2"
	"github.com/apache/rocketmq-client-go/v2/consumer"
	"github.com/apache/rocketmq-client-go/v2/primitive"
	"github.com/apache/rocketmq-client-go/v2/producer"
)

const pause = 20 * time.Millisecond

var ended atomic.Bool

func check(err error) {
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

func now() int64 { return time.Now().UnixMilli() }

func consume(nameServers []string, topic string, orderly bool) {
	c, err := rocketmq.NewPushConsumer(consumer.WithNameServer(nameServers), consumer.WithGroupName(topic), consumer.WithConsumerOrder(orderly))
	check(err)
	paid := consumer.MessageSelector{Type: consumer.TAG, Expression: "paid"}
	check(c.Subscribe(topic, paid, func(_ context.Context, messages ...*primitive.MessageExt) (consumer.ConsumeResult, error) {
		for _, message := range messages {
			fmt.Println("received", strings.TrimSpace(message.GetKeys()), now())
		}
		return consumer.ConsumeSuccess, nil
	}))
	check(c.Start())
}

type report func(context.Context, *primitive.SendResult, error)

func keepSending(topic string, way string, send func(*primitive.Message, report)) {
	for number := 0; !ended.Load(); number++ {
		key, began := fmt.Sprint(way, "-", number), now()
		message := primitive.NewMessage(topic, make([]byte, 200)).WithTag("paid").WithKeys([]string{key})
		message.WithProperty("customer", fmt.Sprint("c", number))
		send(message, func(_ context.Context, result *primitive.SendResult, err error) {
			if err == nil && result.Status == primitive.SendOK {
				fmt.Println("sent", key, now(), began, "ok", result.OffsetMsgID)
			} else {
				fmt.Println("sent", key, now(), began, "failed", strings.ReplaceAll(fmt.Sprint(err), "\n", " "))
			}
		})
		time.Sleep(pause)
	}
}

func main() {
	primitive.PanicHandler = func(any) {} // 2.1.2 follows a nil pointer after it has reported the timeout of an asynchronous send
	ctx, nameServers, plain, ordered := context.Background(), []string{os.Args[1]}, os.Args[2]+"-plain", os.Args[2]+"-ordered"
	consume(nameServers, plain, false)
	consume(nameServers, ordered, true)
	p, err := rocketmq.NewProducer(producer.WithNameServer(nameServers), producer.WithGroupName(os.Args[2]))
	check(err)
	check(p.Start())
	go keepSending(ordered, "sync", func(message *primitive.Message, done report) {
		result, err := p.SendSync(ctx, message)
		done(ctx, result, err)
	})
	go keepSending(plain, "async", func(message *primitive.Message, done report) {
		if err := p.SendAsync(ctx, done, message); err != nil {
			done(ctx, nil, err)
		}
	})
	for input := bufio.NewScanner(os.Stdin); input.Scan(); {
		ended.Store(true)
	}
}
