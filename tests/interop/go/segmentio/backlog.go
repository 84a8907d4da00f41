package main

import (
	"github.com/segmentio/kafka-go"

	"quipu/interop/scenarios"
)

func readBacklog(topic string, show func(key []byte)) {
	reader := kafka.NewReader(kafka.ReaderConfig{
		Brokers:        brokers,
		Topic:          topic,
		IsolationLevel: kafka.ReadCommitted,
		MinBytes:       scenarios.MinFetchBytes,
		MaxBytes:       scenarios.MaxFetchBytes,
		MaxWait:        scenarios.MaxFetchWait,
	})
	for {
		show(scenarios.Must(reader.ReadMessage(ctx)).Key)
	}
}
