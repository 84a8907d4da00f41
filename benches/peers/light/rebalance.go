package main

import (
	"encoding/binary"
	"flag"
	"fmt"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

const (
	recordInterval = 50 * time.Millisecond
	// With the default of 3 s, the figures would only show this interval.
	heartbeatInterval = 100 * time.Millisecond
)

var members = flag.Int("members", 1, "the members of the group before one joins")

// deliveries has the time from the send of each record to its first delivery, by its number.
type deliveries struct {
	sync.Mutex
	delays map[uint64]time.Duration
}

func (d *deliveries) note(record *kgo.Record) {
	// The records that have created the files of the partitions have no key.
	if record.Key == nil {
		return
	}
	number := binary.BigEndian.Uint64(record.Key)
	d.Lock()
	defer d.Unlock()
	if _, isRepeated := d.delays[number]; !isRepeated {
		d.delays[number] = time.Since(record.Timestamp)
	}
}

// longest fails while one of the records with these numbers has not arrived.
func (d *deliveries) longest(first, end uint64) (longest time.Duration, err error) {
	d.Lock()
	defer d.Unlock()
	for number := first; number < end; number++ {
		delay, hasArrived := d.delays[number]
		if !hasArrived {
			return 0, fmt.Errorf("no member has received record %d", number)
		}
		longest = max(longest, delay)
	}
	return longest, nil
}

func join(received *deliveries) *kgo.Client {
	member := must(kgo.NewClient(append(
		securityOptions(), kgo.SeedBrokers(*broker), kgo.ConsumeTopics(*topic),
		kgo.ConsumerGroup(*topic+"-members"), kgo.HeartbeatInterval(heartbeatInterval),
	)...))
	go func() {
		for fetches := member.PollFetches(ctx); !fetches.IsClientClosed(); fetches = member.PollFetches(ctx) {
			fetches.EachRecord(received.note)
		}
	}()
	return member
}

// rebalance returns the longest delay of a record without a change of the group, while a member
// joins, and while it leaves.
func rebalance(producer *kgo.Client) map[string]float64 {
	received, sent := &deliveries{delays: map[uint64]time.Duration{}}, uint64(0)
	phase := func() float64 {
		first := sent
		for end := time.Now().Add(*duration); time.Now().Before(end); time.Sleep(recordInterval) {
			for partition := range int32(*partitions) {
				key := binary.BigEndian.AppendUint64(nil, sent)
				record := &kgo.Record{Topic: *topic, Partition: partition, Key: key}
				producer.Produce(ctx, record, func(_ *kgo.Record, err error) { check(err) })
				sent++
			}
		}
		return eventually(func() (time.Duration, error) { return received.longest(first, sent) }).Seconds() * 1e3
	}
	for range *members {
		defer join(received).Close()
	}
	// The first members find their partitions.
	phase()
	figures := map[string]float64{"longest ms without a change": phase()}
	newcomer := join(received)
	figures["longest ms while a member joins"] = phase()
	go newcomer.Close()
	figures["longest ms while a member leaves"] = phase()
	return figures
}
