package main

import (
	"context"

	"github.com/twmb/franz-go/pkg/kgo"

	"quipu/interop/scenarios"
)

func readBacklog(topic string, show func(key []byte)) {
	consumer := client(
		kgo.ConsumeTopics(topic),
		kgo.FetchIsolationLevel(kgo.ReadCommitted()),
		kgo.FetchMinBytes(scenarios.MinFetchBytes),
		kgo.FetchMaxPartitionBytes(scenarios.MaxFetchBytes),
		kgo.FetchMaxWait(scenarios.MaxFetchWait),
	)
	for {
		fetches := consumer.PollFetches(context.Background())
		exitOn(fetches.Err())
		fetches.EachRecord(func(record *kgo.Record) { show(record.Key) })
	}
}
