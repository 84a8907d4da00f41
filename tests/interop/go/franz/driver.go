package main

import (
	"context"
	"errors"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"quipu/interop/scenarios"
)

type driver struct {
	*kgo.GroupTransactSession
	name string
}

func newDriver(name string, timeout time.Duration) scenarios.Driver {
	options := withLogin(
		kgo.TransactionalID(name),
		kgo.TransactionTimeout(timeout),
		kgo.RecordPartitioner(kgo.ManualPartitioner()),
		kgo.ConsumerGroup(name),
		kgo.FetchIsolationLevel(kgo.ReadCommitted()),
	)
	return driver{scenarios.Must(kgo.NewGroupTransactSession(options...)), name}
}

func (d driver) Init() error {
	_, _, err := d.Client().ProducerID(context.Background())
	return err
}

func (d driver) End(commit bool) error {
	committed, err := d.GroupTransactSession.End(context.Background(), kgo.TransactionEndTry(commit))
	if err == nil && commit && !committed {
		return errors.New("the session has aborted the transaction")
	}
	return err
}

func (d driver) Send(topic string, partition int32, value string) error {
	record := &kgo.Record{Topic: topic, Partition: partition, Value: []byte(value)}
	return d.ProduceSync(context.Background(), record).FirstErr()
}

func (d driver) Subscribe() error {
	d.Client().AddConsumeTopics(d.name)
	return nil
}

func (d driver) Poll() (values []string, err error) {
	ctx, cancel := context.WithTimeout(context.Background(), scenarios.PollTimeout)
	defer cancel()
	fetches := d.PollFetches(ctx)
	fetches.EachRecord(func(record *kgo.Record) { values = append(values, string(record.Value)) })
	if errors.Is(fetches.Err(), context.DeadlineExceeded) {
		return values, nil
	}
	return values, fetches.Err()
}

// The session adds the offsets of the polled records when it commits.
func (driver) AddOffset(int64) error { return nil }
