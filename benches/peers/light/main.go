// The parts of the benchmarks that must cost little processor time: clients for Kafka and NATS,
// and a network with a delay. Usage: light FLAG... COMMAND
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"log"
	"os"
	"strings"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
)

const timeout = 2 * time.Minute

var (
	broker     = flag.String("broker", "", "the address of a broker, or a list with commas")
	topic      = flag.String("topic", "", "the topic")
	partitions = flag.Int("partitions", 1, "the partitions of the topic")
	replicas   = flag.Int("replicas", 1, "the replicas of each partition")
	ctx        = context.Background()
)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func eventually[T any](attempt func() (T, error)) T {
	for end := time.Now().Add(timeout); ; time.Sleep(100 * time.Millisecond) {
		value, err := attempt()
		var refusal *kadm.AuthError
		if err == nil || errors.As(err, &refusal) || time.Now().After(end) {
			return must(value, err)
		}
	}
}

// placement returns the partitions of each leader. It fails while a replica is out of sync, and
// with `onlyPreferred` also while a leadership is likely to move.
func placement(admin *kadm.Client, onlyPreferred bool) (map[int32][]int32, error) {
	metadata, err := admin.Metadata(ctx, *topic)
	if err != nil {
		return nil, fmt.Errorf("cannot describe topic %s: %w", *topic, err)
	}
	found := metadata.Topics[*topic].Partitions
	if len(found) != *partitions {
		return nil, fmt.Errorf("topic %s has %d partitions", *topic, len(found))
	}
	led := map[int32][]int32{}
	for _, it := range found.Sorted() {
		isLed := it.Leader >= 0 && (!onlyPreferred || it.Leader == it.Replicas[0])
		if len(it.ISR) < *replicas || !isLed {
			return nil, fmt.Errorf("a partition lacks its preferred leader or a replica: %+v", it)
		}
		led[it.Leader] = append(led[it.Leader], it.Partition)
	}
	return led, nil
}

// count returns the sum of the end offsets. It waits until all leaders answer.
func count(admin *kadm.Client) (records int64) {
	eventually(func() (kadm.ListedOffsets, error) {
		ends, err := admin.ListEndOffsets(ctx, *topic)
		if err != nil {
			return nil, err
		}
		return ends, ends.Error()
	}).Each(func(end kadm.ListedOffset) { records += end.Offset })
	return records
}

// replay reads the first records of the topic, for at most the duration.
func replay(records int64) {
	reading, stop := context.WithTimeout(ctx, *duration)
	defer stop()
	consumer := must(kgo.NewClient(kgo.SeedBrokers(*broker), kgo.ConsumeTopics(*topic)))
	for records > 0 {
		fetches := consumer.PollFetches(reading)
		if reading.Err() != nil {
			return
		}
		check(fetches.Err())
		records -= int64(fetches.NumRecords())
	}
}

func main() {
	flag.Parse()
	if flag.Arg(0) == "link" {
		link()
	}
	if *natsStreams > 0 {
		jetStream(flag.Arg(0))
		return
	}
	metadataAge := 50 * time.Millisecond
	if flag.Arg(0) == "probe" {
		metadataAge = 500 * time.Millisecond
	}
	client := must(kgo.NewClient(append(
		securityOptions(), kgo.SeedBrokers(strings.Split(*broker, ",")...),
		kgo.MetadataMinAge(metadataAge), kgo.RecordPartitioner(kgo.ManualPartitioner()),
		kgo.ProducerBatchCompression(kgo.NoCompression()), kgo.ProduceRequestTimeout(30*time.Second),
		// A link to a killed broker accepts a connection, and then closes it.
		kgo.AlwaysRetryEOF(),
	)...))
	admin := kadm.NewClient(client)
	admin.SetTimeoutMillis(int32(timeout.Milliseconds()))
	settled := func() (map[int32][]int32, error) { return placement(admin, true) }
	switch flag.Arg(0) {
	case "create":
		settings := map[string]*string{}
		for _, setting := range flag.Args()[1:] {
			name, value, _ := strings.Cut(setting, "=")
			settings[name] = &value
		}
		created, err := admin.CreateTopic(ctx, int32(*partitions), int16(*replicas), settings, *topic)
		if err != nil {
			log.Fatal(err, " ", created.ErrMessage)
		}
		eventually(settled)
		count(admin)
	case "produce":
		check(json.NewEncoder(os.Stdout).Encode(produce(ctx, connect(client, eventually(settled)), *duration)))
	case "turns":
		// Each line of the input has the length of a turn.
		// A broker closes a new connection that stays silent, so the first turn connects.
		streams := sync.OnceValue(func() []*stream { return connect(client, eventually(settled)) })
		for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
			check(json.NewEncoder(os.Stdout).Encode(produce(ctx, streams(), must(time.ParseDuration(lines.Text())))))
		}
	case "catch-up":
		check(json.NewEncoder(os.Stdout).Encode(catchUp(admin, connect(client, eventually(settled)))))
	case "rebalance":
		check(json.NewEncoder(os.Stdout).Encode(rebalance(client)))
	case "replay":
		replay(count(admin))
	case "paced":
		led := eventually(func() (map[int32][]int32, error) { return placement(admin, false) })
		check(json.NewEncoder(os.Stdout).Encode(paced(connect(client, led))))
	case "neighbour":
		neighbour(client, admin, flag.Arg(1))
	case "brokers":
		check(json.NewEncoder(os.Stdout).Encode(describeBrokers(admin)))
	case "settings":
		check(json.NewEncoder(os.Stdout).Encode(describeTopic(admin)))
	case "configure":
		configure(admin, flag.Args()[1:])
	case "probe":
		probe(client)
	case "state":
		metadata := eventually(func() (kadm.Metadata, error) { return admin.Metadata(ctx, *topic) })
		state := map[string]int{"epochs": 0, "in sync": 0, "first leader": int(metadata.Topics[*topic].Partitions[0].Leader)}
		for _, it := range metadata.Topics[*topic].Partitions {
			state["epochs"] += int(it.LeaderEpoch)
			state["in sync"] += len(it.ISR)
		}
		check(json.NewEncoder(os.Stdout).Encode(state))
	case "count":
		fmt.Printf("{\"records\": %d}\n", count(admin))
	case "delete":
		must(admin.DeleteTopic(ctx, *topic))
	default:
		log.Fatalf("unknown command %q: use create, produce, turns, catch-up, rebalance, replay, paced, "+
			"neighbour, brokers, settings, configure, probe, state, count, delete or link", flag.Arg(0))
	}
}
