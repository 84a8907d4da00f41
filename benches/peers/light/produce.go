package main

import (
	"bufio"
	"cmp"
	"context"
	"crypto/rand"
	"encoding/binary"
	"flag"
	"fmt"
	"hash/crc32"
	"io"
	"net"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
)

const (
	// The limit of an idempotent producer.
	maxInFlight = 5
	// The last version whose response has only the correlation id as its header.
	produceVersion = 8
	// Positions in the header of a batch.
	lengthAt, epochAt, crcAt, attributesAt, sequenceAt = 8, 12, 17, 21, 53
)

var (
	producers    = flag.Int("producers", 1, "the producers, each with a connection to each leader")
	size         = flag.Int("size", 1024, "the bytes of a value")
	batchRecords = flag.Int("batch", 1, "the records of a batch")
	maxBatches   = flag.Int("request", 1, "the batches of a request, each for another partition")
	duration     = flag.Duration("duration", time.Second, "the time in which requests are sent. Each partition gets a batch in any case")
	requestRate  = flag.Float64("requests", 0, "the requests per second of all connections together. 0 is full speed")
)

// stream is the connection of one producer to one leader.
type stream struct {
	socket     net.Conn
	partitions []int32
	request    kmsg.ProduceRequest
	// The numbers of requests in all turns.
	sent, answered int
	frame          []byte
	// The results of a turn.
	records      int
	milliseconds []float64
}

func encodeBatch(producer int64) []byte {
	now, records := time.Now().UnixMilli(), int32(*batchRecords)
	batch := kmsg.RecordBatch{
		PartitionLeaderEpoch: -1, Magic: 2, ProducerID: producer,
		FirstTimestamp: now, MaxTimestamp: now, NumRecords: records, LastOffsetDelta: records - 1,
	}
	for delta := range records {
		record := kmsg.Record{OffsetDelta: delta, Value: make([]byte, *size)}
		must(rand.Read(record.Value))
		// The length excludes its own field, which takes one byte while it is 0.
		record.Length = int32(len(record.AppendTo(nil)) - 1)
		batch.Records = record.AppendTo(batch.Records)
	}
	encoded := batch.AppendTo(nil)
	binary.BigEndian.PutUint32(encoded[lengthAt:], uint32(len(encoded)-epochAt))
	return encoded
}

func open(address string, producer int64, partitions []int32) *stream {
	batches := make([]kmsg.ProduceRequestTopicPartition, min(*maxBatches, len(partitions)))
	for index := range batches {
		batches[index].Records = encodeBatch(producer)
	}
	// Producers start at different partitions.
	first := int(producer) * len(batches) % len(partitions)
	return &stream{
		socket:     must(dial(address)),
		partitions: slices.Concat(partitions[first:], partitions[:first]),
		request: kmsg.ProduceRequest{
			Version: produceVersion, Acks: -1, TimeoutMillis: int32(timeout.Milliseconds()),
			Topics: []kmsg.ProduceRequestTopic{{Topic: *topic, Partitions: batches}},
		},
	}
}

// advance turns the request into the one with this number. The batches visit the partitions in
// turn, so only their sequence numbers and checksums change.
func (s *stream) advance(number int) {
	batches, table := s.request.Topics[0].Partitions, crc32.MakeTable(crc32.Castagnoli)
	for index := range batches {
		visit, encoded := number*len(batches)+index, batches[index].Records
		batches[index].Partition = s.partitions[visit%len(s.partitions)]
		sequence := visit / len(s.partitions) * *batchRecords
		binary.BigEndian.PutUint32(encoded[sequenceAt:], uint32(sequence))
		binary.BigEndian.PutUint32(encoded[crcAt:], crc32.Checksum(encoded[attributesAt:], table))
	}
}

// readFrame returns a response without its length and its correlation id.
func readFrame(input io.Reader) ([]byte, error) {
	var header [8]byte
	if _, err := io.ReadFull(input, header[:]); err != nil {
		return nil, err
	}
	body := make([]byte, binary.BigEndian.Uint32(header[:])-4)
	_, err := io.ReadFull(input, body)
	return body, err
}

func (s *stream) awaitResponse(input *bufio.Reader) error {
	body, err := readFrame(input)
	if err != nil {
		return err
	}
	response := kmsg.ProduceResponse{Version: produceVersion}
	if err := response.ReadFrom(body); err != nil {
		return err
	}
	for _, it := range response.Topics[0].Partitions {
		if it.ErrorCode != 0 {
			cause, detail := kerr.ErrorForCode(it.ErrorCode), *cmp.Or(it.ErrorMessage, new(string))
			return fmt.Errorf("partition %d: %w %s", it.Partition, cause, detail)
		}
		s.records += *batchRecords
	}
	return nil
}

// run sends a request at `due`, and then one in each interval. Late requests follow at once.
func (s *stream) run(turn context.Context, due time.Time, interval time.Duration, end time.Time) {
	check(s.socket.SetDeadline(end.Add(timeout)))
	input, formatter := bufio.NewReader(s.socket), kmsg.NewRequestFormatter(kmsg.FormatterClientID("light"))
	perRequest := len(s.request.Topics[0].Partitions)
	var sentAt [maxInFlight]time.Time
	s.records, s.milliseconds = 0, s.milliseconds[:0]
	for first := s.sent; ; {
		now := time.Now()
		hasMore := s.sent == first || s.sent*perRequest < len(s.partitions) || (now.Before(end) && turn.Err() == nil)
		switch {
		case hasMore && s.sent-s.answered < maxInFlight && !now.Before(due):
			s.advance(s.sent)
			s.frame = formatter.AppendRequest(s.frame[:0], &s.request, int32(s.sent))
			must(s.socket.Write(s.frame))
			sentAt[s.sent%maxInFlight], due = now, due.Add(interval)
			s.sent++
		case s.answered < s.sent:
			check(s.awaitResponse(input))
			s.milliseconds = append(s.milliseconds, time.Since(sentAt[s.answered%maxInFlight]).Seconds()*1e3)
			s.answered++
		case hasMore:
			time.Sleep(time.Until(due))
		default:
			return
		}
	}
}

// connect returns the connections of new idempotent producers.
func connect(client *kgo.Client, led map[int32][]int32) []*stream {
	var streams []*stream
	brokers := must(kadm.NewClient(client).ListBrokers(ctx))
	for range *producers {
		id := eventually(func() (int64, error) {
			response, err := kmsg.NewPtrInitProducerIDRequest().RequestWith(ctx, client)
			if err != nil {
				return 0, err
			}
			return response.ProducerID, kerr.ErrorForCode(response.ErrorCode)
		})
		for _, it := range brokers {
			if len(led[it.NodeID]) > 0 {
				address := net.JoinHostPort(it.Host, fmt.Sprint(it.Port))
				streams = append(streams, open(address, id, led[it.NodeID]))
			}
		}
	}
	return streams
}

// produce sends prepared batches with acks=all for one turn, and returns the figures.
func produce(turn context.Context, streams []*stream, length time.Duration) map[string]float64 {
	var gap time.Duration
	if *requestRate > 0 {
		gap = time.Duration(float64(time.Second) / *requestRate)
	}
	start, finished := time.Now(), make(chan *stream)
	for index, s := range streams {
		go func() {
			s.run(turn, start.Add(time.Duration(index)*gap), time.Duration(len(streams))*gap, start.Add(length))
			finished <- s
		}()
	}
	var records float64
	var times []float64
	for range streams {
		s := <-finished
		records, times = records+float64(s.records), append(times, s.milliseconds...)
	}
	return figures(records, start, times)
}

func figures(records float64, start time.Time, times []float64) map[string]float64 {
	rate := records / time.Since(start).Seconds()
	slices.Sort(times)
	return map[string]float64{
		"records": records, "records/s": rate,
		"p50 ms": times[len(times)/2], "p99 ms": times[len(times)*99/100],
	}
}
