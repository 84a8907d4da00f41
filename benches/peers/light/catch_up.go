package main

import (
	"context"
	"flag"
	"log"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
)

// A consumer has caught up when it is this many seconds behind.
const currentSeconds = 0.5

var behind = flag.Duration("behind", time.Minute, "the time between the starts of the producers and the consumer")

// catchUp produces at a fixed rate until a late consumer has caught up, or the duration has passed.
// The distance refers to the producers' schedule, so a broker gains nothing by slowing them.
func catchUp(admin *kadm.Client, streams []*stream) map[string]float64 {
	ends := must(admin.ListEndOffsets(ctx, *topic))
	check(ends.Error())
	next := map[int32]int64{}
	ends.Each(func(end kadm.ListedOffset) { next[end.Partition] = end.Offset })
	rate := *requestRate * float64(len(streams[0].request.Topics[0].Partitions)**batchRecords)
	start, produced := time.Now(), make(chan map[string]float64)
	reading, stop := context.WithTimeout(ctx, *duration)
	go func() { produced <- produce(reading, streams, *duration) }()
	time.Sleep(*behind)

	consumer := must(kgo.NewClient(kgo.SeedBrokers(*broker), kgo.ConsumePartitions(ends.KOffsets())))
	read, distance := 0.0, behind.Seconds()
	for distance > currentSeconds && reading.Err() == nil {
		fetches := consumer.PollFetches(reading)
		if reading.Err() == nil {
			check(fetches.Err())
		}
		fetches.EachRecord(func(record *kgo.Record) {
			if record.Offset != next[record.Partition] {
				log.Fatalf("partition %d has offset %d instead of %d", record.Partition, record.Offset, next[record.Partition])
			}
			next[record.Partition]++
			read++
		})
		distance = time.Since(start).Seconds() - read/rate
	}
	seconds := (time.Since(start) - *behind).Seconds()
	stop()
	result := <-produced
	result["consumer s"], result["consumer MB/s"] = seconds, read*float64(*size)/1e6/seconds
	result["s behind at the end"], result["caught up"] = max(0, distance), 0
	if distance <= currentSeconds {
		result["caught up"] = 1
	}
	return result
}
