package main

import (
	"context"
	"log"
	"sync/atomic"
	"time"

	"github.com/IBM/sarama"

	"quipu/interop/scenarios"
)

type driver struct {
	name       string
	config     *sarama.Config
	producer   sarama.SyncProducer
	membership atomic.Pointer[sarama.ConsumerGroupMetadata]
	received   chan string
}

func newDriver(name string, timeout time.Duration) scenarios.Driver {
	c := config()
	withIdempotence(c)
	c.Producer.Transaction.ID, c.Producer.Transaction.Timeout = name, timeout
	c.Producer.Partitioner = sarama.NewManualPartitioner
	// The default of three retries ends before a leader is elected.
	c.Producer.Retry.Max, c.Metadata.Retry.Max = 100, 100
	c.Consumer.IsolationLevel = sarama.ReadCommitted
	return &driver{name: name, config: c, received: make(chan string)}
}

func (d *driver) Init() (err error) {
	d.producer, err = sarama.NewSyncProducer(brokers, d.config)
	return err
}

func (d *driver) Begin() error { return d.producer.BeginTxn() }

func (d *driver) End(commit bool) error {
	if commit {
		return d.producer.CommitTxn()
	}
	return d.producer.AbortTxn()
}

func (d *driver) Send(topic string, partition int32, value string) error {
	message := &sarama.ProducerMessage{Topic: topic, Partition: partition, Value: sarama.StringEncoder(value)}
	_, _, err := d.producer.SendMessage(message)
	return err
}

func (d *driver) Subscribe() error {
	group, err := sarama.NewConsumerGroup(brokers, d.name, d.config)
	if err == nil {
		go func() { log.Fatal("the session has ended: ", group.Consume(context.Background(), []string{d.name}, d)) }()
	}
	return err
}

func (d *driver) Poll() ([]string, error) {
	select {
	case value := <-d.received:
		return []string{value}, nil
	case <-time.After(scenarios.PollTimeout):
		return nil, nil
	}
}

func (d *driver) AddOffset(offset int64) error {
	offsets := map[string][]*sarama.PartitionOffsetMetadata{d.name: {{Offset: offset, LeaderEpoch: -1}}}
	return d.producer.AddOffsetsToTxnWithGroupMetadata(offsets, d.membership.Load())
}

func (d *driver) Setup(session sarama.ConsumerGroupSession) error {
	d.membership.Store(sarama.NewConsumerGroupMetadataFromSession(session, d.name, nil))
	return nil
}

func (*driver) Cleanup(sarama.ConsumerGroupSession) error { return nil }

func (d *driver) ConsumeClaim(_ sarama.ConsumerGroupSession, claim sarama.ConsumerGroupClaim) error {
	for message := range claim.Messages() {
		d.received <- string(message.Value)
	}
	return nil
}
