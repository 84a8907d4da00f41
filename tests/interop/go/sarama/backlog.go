package main

import (
	"github.com/IBM/sarama"

	"quipu/interop/scenarios"
)

func readBacklog(topic string, show func(key []byte)) {
	tuned := config()
	tuned.Consumer.IsolationLevel = sarama.ReadCommitted
	tuned.Consumer.Fetch.Min = scenarios.MinFetchBytes
	tuned.Consumer.Fetch.Default = scenarios.MaxFetchBytes
	tuned.Consumer.MaxWaitTime = scenarios.MaxFetchWait
	consumer := scenarios.Must(sarama.NewConsumer(brokers, tuned))
	for message := range scenarios.Must(consumer.ConsumePartition(topic, 0, sarama.OffsetOldest)).Messages() {
		show(message.Key)
	}
}
