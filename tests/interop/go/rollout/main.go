// One version of a service, with a concurrent and an orderly consumer. `interop/rollouts.py` describes it.
// Arguments: NAMESRV TOPIC TAGS USER PASSWORD.
package main

import (
	"bufio"
	"context"
	"fmt"
	"os"
	"strings"

	"github.com/apache/rocketmq-client-go/v2"
	"github.com/apache/rocketmq-client-go/v2/consumer"
	"github.com/apache/rocketmq-client-go/v2/primitive"
	"github.com/apache/rocketmq-client-go/v2/producer"
)

func check(err error) {
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func main() {
	nameServers := strings.Split(os.Args[1], ";")
	topic := os.Args[2]
	tags := consumer.MessageSelector{Type: consumer.TAG, Expression: os.Args[3]}
	user := primitive.Credentials{AccessKey: os.Args[4], SecretKey: os.Args[5]}
	consume := func(kind string) rocketmq.PushConsumer {
		c := must(rocketmq.NewPushConsumer(consumer.WithNameServer(nameServers), consumer.WithGroupName(topic+"-"+kind),
			consumer.WithCredentials(user), consumer.WithConsumerOrder(kind == "orderly")))
		check(c.Subscribe(topic, tags, func(_ context.Context, messages ...*primitive.MessageExt) (consumer.ConsumeResult, error) {
			for _, message := range messages {
				fmt.Println("received", kind, string(message.Body))
			}
			return consumer.ConsumeSuccess, nil
		}))
		check(c.Start())
		return c
	}
	push := consume("push")
	orderly := consume("orderly")
	p := must(rocketmq.NewProducer(producer.WithNameServer(nameServers), producer.WithGroupName(topic), producer.WithCredentials(user)))
	check(p.Start())
	fmt.Println("ready")
	for input := bufio.NewScanner(os.Stdin); input.Scan(); {
		key := input.Text()
		tag, _, _ := strings.Cut(key, "-")
		if must(p.SendSync(context.Background(), primitive.NewMessage(topic, []byte(key)).WithTag(tag))).Status == primitive.SendOK {
			fmt.Println("sent", key, "SEND_OK")
		}
	}
	check(push.Shutdown())
	check(orderly.Shutdown())
}
