// The group "go" of `interop/healing.py`: a push consumer with default settings, whose handler fails each message once.
// Argument: NAMESRV. It ends with its standard input.
package main

import (
	"context"
	"fmt"
	"io"
	"log"
	"os"
	"strings"
	"time"

	"github.com/apache/rocketmq-client-go/v2"
	"github.com/apache/rocketmq-client-go/v2/consumer"
	"github.com/apache/rocketmq-client-go/v2/primitive"
)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

// By default a batch has one message.
func handle(_ context.Context, messages ...*primitive.MessageExt) (consumer.ConsumeResult, error) {
	event, result := "handled", consumer.ConsumeSuccess
	if messages[0].ReconsumeTimes == 0 {
		event, result = "tried", consumer.ConsumeRetryLater
	}
	fmt.Println(time.Now().UnixMilli(), event, strings.TrimSpace(messages[0].GetKeys()), "go")
	return result, nil
}

func main() {
	c, err := rocketmq.NewPushConsumer(consumer.WithNameServer([]string{os.Args[1]}), consumer.WithGroupName("go"))
	check(err)
	check(c.Subscribe("work", consumer.MessageSelector{}, handle))
	check(c.Start())
	_, err = io.Copy(io.Discard, os.Stdin)
	check(err)
}
