// Prints the replies of a producer and a worker. Usage: go-redis PORT
package main

import (
	"context"
	"fmt"
	"os"
	"regexp"
	"time"

	"github.com/redis/go-redis/v9"
)

var ids = regexp.MustCompile(`\d{13}-\d+`)

func show(name string, values ...any) {
	fmt.Print(name, " ", ids.ReplaceAllString(fmt.Sprintln(values...), "ID"))
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func main() {
	ctx, key := context.Background(), "go:jobs"
	client := redis.NewClient(&redis.Options{Addr: "127.0.0.1:" + os.Args[1], ClientName: "worker"})
	must(client.XGroupCreateMkStream(ctx, key, "g", "0").Result())
	show("again", client.XGroupCreateMkStream(ctx, key, "g", "0").Err())
	read := &redis.XReadGroupArgs{Group: "g", Consumer: "one", Streams: []string{key, ">"}, Count: 2, Block: 20 * time.Millisecond}
	show("empty", client.XReadGroup(ctx, read).Err() == redis.Nil)
	must(client.TxPipelined(ctx, func(pipe redis.Pipeliner) error {
		for job := range 3 {
			pipe.XAdd(ctx, &redis.XAddArgs{Stream: key, MaxLen: 1000, Approx: true, Values: []any{"job", job}})
		}
		return nil
	}))
	streams := must(client.XReadGroup(ctx, read).Result())
	show("read", streams)
	show("ack", must(client.XAck(ctx, key, "g", streams[0].Messages[0].ID).Result()))
	pending := must(client.XPendingExt(ctx, &redis.XPendingExtArgs{Stream: key, Group: "g", Start: "-", End: "+", Count: 9}).Result())
	show("pending", len(pending), pending[0].Consumer, pending[0].RetryCount)
	claimed, next, err := client.XAutoClaim(ctx, &redis.XAutoClaimArgs{Stream: key, Group: "g", Consumer: "two", Start: "0"}).Result()
	show("claim", claimed, next, err)
	show("groups", must(client.XInfoGroups(ctx, key).Result()))
	show("consumers", len(must(client.XInfoConsumers(ctx, key, "g").Result())))
	info, full := must(client.XInfoStream(ctx, key).Result()), must(client.XInfoStreamFull(ctx, key, 5).Result())
	show("stream", info.Length, info.LastEntry, full.Groups[0].PelCount)
	for range 2 {
		show("once", must(client.SetNX(ctx, "go:once", 1, time.Minute).Result()))
	}
	show("commands", must(client.Command(ctx).Result())["xadd"].Arity)
}
