// A quiet application, and the neighbours that could disturb it.

package main

import (
	"context"
	"encoding/binary"
	"encoding/json"
	"flag"
	"fmt"
	"hash/crc32"
	"io"
	"log"
	"net"
	"os"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
)

var crowd = flag.Int("crowd", 1, "the slow consumers, short-lived producers, topics or members of a neighbour")

const (
	quietInterval = 10 * time.Millisecond
	stampBytes    = 8
	// So many groups reach nearly each coordinator.
	quietGroups        = 40
	slowBytesPerSecond = 1_000_000
	// The default of Kafka's Java client.
	slowReceiveBuffer = 64 << 10
	floodConnections  = 4
	floodPipeline     = 250
)

// quietDialer gives the quiet application its own address. Its neighbours use 127.0.0.1.
var quietDialer = net.Dialer{LocalAddr: &net.TCPAddr{IP: net.IPv4(127, 0, 0, 2)}}

func neighbour(client *kgo.Client, admin *kadm.Client, kind string) {
	output := json.NewEncoder(os.Stdout)
	switch kind {
	case "quiet":
		check(output.Encode(quiet()))
	case "slow":
		slowConsumers(admin)
	case "producers":
		check(output.Encode(shortLivedProducers(admin)))
	case "tables":
		createTables(admin)
	case "pattern":
		patternGroup(client, admin, output)
	default:
		log.Fatalf("unknown neighbour %q: use quiet, slow, producers, tables or pattern", kind)
	}
}

func quietClient(options ...kgo.Opt) *kgo.Client {
	return must(kgo.NewClient(append(options, kgo.SeedBrokers(*broker), kgo.Dialer(quietDialer.DialContext))...))
}

// quiet opens a new producer, measures the times from a send to its receipt, and commits offsets.
func quiet() map[string]float64 {
	committer := kadm.NewClient(quietClient())
	consumer := quietClient(kgo.ConsumeTopics(*topic), kgo.ConsumeResetOffset(kgo.NewOffset().At(count(committer))))
	producer := quietClient(kgo.DefaultProduceTopic(*topic), kgo.ProducerLinger(0))
	stamped := func() *kgo.Record {
		return kgo.SliceRecord(binary.BigEndian.AppendUint64(nil, uint64(time.Now().UnixNano())))
	}
	opened := time.Now()
	check(producer.ProduceSync(ctx, stamped()).FirstErr())
	firstWrite := millisecondsSince(opened)
	check(consumer.PollFetches(ctx).Err())

	var offsets kadm.Offsets
	offsets.AddOffset(*topic, 0, 0, -1)
	commit := func(number int) (bool, error) {
		return true, committer.CommitAllOffsets(ctx, fmt.Sprint("quiet-", number%quietGroups), offsets)
	}
	for number := range quietGroups {
		eventually(func() (bool, error) { return commit(number) })
	}
	records, longestCommit := int(*duration/quietInterval), 0.0
	var running sync.WaitGroup
	running.Go(func() {
		for number, end := 0, time.Now().Add(*duration); time.Now().Before(end); number++ {
			began := time.Now()
			must(commit(number))
			longestCommit = max(longestCommit, millisecondsSince(began))
			time.Sleep(5 * quietInterval)
		}
	})
	running.Go(func() {
		for range records {
			producer.Produce(ctx, stamped(), func(_ *kgo.Record, err error) { check(err) })
			time.Sleep(quietInterval)
		}
	})
	var times []float64
	limited, cancel := context.WithTimeout(ctx, *duration+timeout)
	defer cancel()
	for len(times) < records {
		fetches := consumer.PollFetches(limited)
		check(fetches.Err())
		fetches.EachRecord(func(it *kgo.Record) {
			// Short-lived producers write to the same partition.
			if len(it.Value) == stampBytes {
				times = append(times, millisecondsSince(time.Unix(0, int64(binary.BigEndian.Uint64(it.Value)))))
			}
		})
	}
	running.Wait()
	slices.Sort(times)
	return map[string]float64{
		"p50 ms": percentile(times, 0.5), "p99 ms": percentile(times, 0.99),
		"first write ms": firstWrite, "longest commit ms": longestCommit,
	}
}

// leaders returns the partitions of the topic by the address of their leader.
func leaders(admin *kadm.Client) map[string][]int32 {
	led, found := eventually(func() (map[int32][]int32, error) { return placement(admin, false) }), map[string][]int32{}
	for _, it := range must(admin.ListBrokers(ctx)) {
		if partitions := led[it.NodeID]; len(partitions) > 0 {
			found[net.JoinHostPort(it.Host, strconv.Itoa(int(it.Port)))] = partitions
		}
	}
	return found
}

// slowConsumers replay the topic with Kafka's default sizes over slow links, until they are killed.
func slowConsumers(admin *kadm.Client) {
	led := leaders(admin)
	for address, partitions := range led {
		request := kmsg.NewPtrFetchRequest()
		request.Version, request.ReplicaID, request.MinBytes, request.MaxBytes = 11, -1, 1, 50<<20
		request.Topics = []kmsg.FetchRequestTopic{{Topic: *topic}}
		for _, number := range partitions {
			partition := kmsg.NewFetchRequestTopicPartition()
			partition.Partition, partition.PartitionMaxBytes = number, 1<<20
			request.Topics[0].Partitions = append(request.Topics[0].Partitions, partition)
		}
		encoded := kmsg.NewRequestFormatter().AppendRequest(nil, request, 0)
		for range *crowd {
			go readSlowly(must(dial(address)), encoded, slowBytesPerSecond/len(led))
		}
	}
	time.Sleep(time.Hour)
}

func readSlowly(socket net.Conn, request []byte, bytesPerSecond int) {
	check(socket.(*net.TCPConn).SetReadBuffer(slowReceiveBuffer))
	for piece := make([]byte, bytesPerSecond/10); ; {
		must(socket.Write(request))
		must(io.ReadFull(socket, piece[:4]))
		for left := int(binary.BigEndian.Uint32(piece)); left > 0; time.Sleep(100 * time.Millisecond) {
			left -= must(io.ReadFull(socket, piece[:min(left, len(piece))]))
		}
	}
}

// pipeline sends requests whose responses have no tagged header, and then reads the responses.
func pipeline[R kmsg.Response](socket net.Conn, requests []kmsg.Request) (responses []R) {
	var encoded []byte
	for _, it := range requests {
		encoded = append(encoded, kmsg.NewRequestFormatter().AppendRequest(nil, it, 0)...)
	}
	must(socket.Write(encoded))
	for _, it := range requests {
		response := it.ResponseKind()
		check(response.ReadFrom(must(readFrame(socket))))
		responses = append(responses, response.(R))
	}
	return responses
}

// shortLivedProducers opens an idempotent producer for each record of a topic with one partition.
func shortLivedProducers(admin *kadm.Client) map[string]int64 {
	var stored, refused atomic.Int64
	var running sync.WaitGroup
	opening := slices.Repeat([]kmsg.Request{&kmsg.InitProducerIDRequest{Version: 1}}, floodPipeline)
	for address := range leaders(admin) {
		for range floodConnections {
			running.Go(func() {
				for socket := must(dial(address)); stored.Load()+refused.Load() < int64(*crowd); {
					var writes []kmsg.Request
					for _, it := range pipeline[*kmsg.InitProducerIDResponse](socket, opening) {
						check(kerr.ErrorForCode(it.ErrorCode))
						writes = append(writes, firstWrite(it.ProducerID))
					}
					for _, it := range pipeline[*kmsg.ProduceResponse](socket, writes) {
						if it.Topics[0].Partitions[0].ErrorCode == 0 {
							stored.Add(1)
						} else {
							refused.Add(1)
						}
					}
				}
			})
		}
	}
	running.Wait()
	return map[string]int64{"stored": stored.Load(), "refused": refused.Load()}
}

func firstWrite(producer int64) kmsg.Request {
	batch := encodeBatch(producer)
	binary.BigEndian.PutUint32(batch[crcAt:], crc32.Checksum(batch[crcAt+4:], crc32.MakeTable(crc32.Castagnoli)))
	return &kmsg.ProduceRequest{
		Version: 7, Acks: -1, TimeoutMillis: int32(timeout.Milliseconds()),
		Topics: []kmsg.ProduceRequestTopic{{Topic: *topic, Partitions: []kmsg.ProduceRequestTopicPartition{{Records: batch}}}},
	}
}

func createTables(admin *kadm.Client) {
	var names []string
	for number := range *crowd {
		names = append(names, fmt.Sprint("table-", number))
	}
	for some := range slices.Chunk(names, 500) {
		check(must(admin.CreateTopics(ctx, 1, int16(*replicas), nil, some...)).Error())
	}
}

// patternGroup starts members that subscribe to all tables, prints the time until each table has an
// owner and the members have equal shares, and keeps them in the group until it is killed.
func patternGroup(client *kgo.Client, admin *kadm.Client, output *json.Encoder) {
	const group = "tables"
	found := admin.FindGroupCoordinators(ctx, group)[group]
	check(found.Err)
	address, began := net.JoinHostPort(found.Host, strconv.Itoa(int(found.Port))), time.Now()
	owned := make([]atomic.Int64, *members)
	for number := range owned {
		go patternMember(must(dial(address)), group, &owned[number])
	}
	client.Close()
	for ; ; time.Sleep(100 * time.Millisecond) {
		var counts []int64
		var total int64
		for number := range owned {
			counts = append(counts, owned[number].Load())
			total += counts[number]
		}
		if total == int64(*crowd) && slices.Max(counts)-slices.Min(counts) <= 1 {
			break
		}
	}
	check(output.Encode(map[string]float64{"seconds": time.Since(began).Seconds()}))
	time.Sleep(time.Hour)
}

// patternMember ends the program if the group throws it out.
func patternMember(socket net.Conn, group string, owned *atomic.Int64) {
	request := kmsg.NewPtrConsumerGroupHeartbeatRequest()
	request.Version, request.Group, request.MemberID = 1, group, socket.LocalAddr().String()
	request.RebalanceTimeoutMillis, request.SubscribedTopicRegex = 300_000, kmsg.StringPtr("table-.*")
	request.SubscribedTopicNames, request.Topics = []string{}, []kmsg.ConsumerGroupHeartbeatRequestTopic{}
	for {
		must(socket.Write(kmsg.NewRequestFormatter().AppendRequest(nil, request, 0)))
		response := kmsg.ConsumerGroupHeartbeatResponse{Version: request.Version}
		// The header ends with an empty list of tags.
		check(response.ReadFrom(must(readFrame(socket))[1:]))
		check(kerr.ErrorForCode(response.ErrorCode))
		request.MemberEpoch, request.RebalanceTimeoutMillis = response.MemberEpoch, -1
		request.SubscribedTopicRegex, request.SubscribedTopicNames, request.Topics = nil, nil, nil
		if response.Assignment != nil {
			request.Topics = []kmsg.ConsumerGroupHeartbeatRequestTopic{}
			for _, it := range response.Assignment.Topics {
				request.Topics = append(request.Topics, kmsg.ConsumerGroupHeartbeatRequestTopic{TopicID: it.TopicID, Partitions: it.Partitions})
			}
			// A client confirms a change at once.
			if owned.Swap(int64(len(request.Topics))) != int64(len(request.Topics)) {
				continue
			}
		}
		time.Sleep(time.Duration(response.HeartbeatIntervalMillis) * time.Millisecond)
	}
}
