package main

import (
	"bufio"
	"crypto/rand"
	"encoding/binary"
	"encoding/json"
	"flag"
	"fmt"
	"log"
	"os"
	"slices"
	"sync"
	"syscall"
	"time"

	"github.com/nats-io/nats.go"
)

var (
	window     = flag.Int("window", 1, "the unacknowledged messages of a row without a rate, in all streams")
	recordRate = flag.Float64("messages", 0, "the messages per second of a row, to the first stream")
	groups     = flag.Int("groups", 0, "the consumers that each receive all messages of a row with a rate")
)

// readAlong starts an ordered consumer, which is the cheapest kind: the server pushes, keeps its
// state in the memory of one node, and gets no acknowledgements. The function waits for all times.
func readAlong(connection *nats.Conn, name string, origin time.Time, records int) func() []float64 {
	times, isWarm, warm, done := make([]float64, 0, records), false, make(chan bool), make(chan bool)
	must(must(connection.JetStream(nats.MaxWait(timeout))).Subscribe(name, func(message *nats.Msg) {
		if !isWarm {
			isWarm = true
			close(warm)
			return
		}
		sentAt := time.Duration(binary.LittleEndian.Uint64(message.Data))
		if times = append(times, (time.Since(origin)-sentAt).Seconds()*1e3); len(times) == records {
			close(done)
		}
	}, nats.OrderedConsumer(), nats.BindStream(name)))
	await(warm)
	return func() []float64 {
		await(done)
		return times
	}
}

func await(event chan bool) {
	select {
	case <-event:
	case <-time.After(timeout):
		log.Fatal("a consumer has not received its messages in time")
	}
}

// pace sends at the rate, and returns when all messages are acknowledged.
func pace(leader *nats.Conn, subject string, origin time.Time, records int) {
	value, inbox, start := make([]byte, *size), nats.NewInbox(), time.Since(origin)
	must(rand.Read(value))
	responses := must(leader.SubscribeSync(inbox))
	for sent := range records {
		due := start + time.Duration(float64(sent) / *recordRate * 1e9)
		for wait := due - time.Since(origin); wait > 0; wait = due - time.Since(origin) {
			// Go's timers can be a millisecond late. A signal ends this sleep early.
			pause := syscall.NsecToTimespec(int64(wait))
			if syscall.Nanosleep(&pause, nil) == nil {
				// The broker is not to blame if this thread wakes late.
				due = time.Since(origin)
			}
		}
		binary.LittleEndian.PutUint64(value, uint64(due))
		check(leader.PublishRequest(subject, inbox, value))
	}
	for stored := 0; stored < records; {
		stored = acknowledged(must(responses.NextMsg(timeout)).Data, stored)
	}
}

// natsRow runs a load of `rows`. It pauses like `quipu bench produce --warm-up --pause`.
func natsRow(connection *nats.Conn, names []string) {
	leaders := connectToLeaders(connection, names)
	for name, leader := range leaders {
		must(leader.Request(name, nil, timeout))
	}
	first, origin, records := names[0], time.Now(), int(*recordRate*duration.Seconds())
	readers := make([]func() []float64, *groups)
	var joining sync.WaitGroup
	for index := range readers {
		joining.Go(func() {
			readers[index] = readAlong(connectToNATS(leaders[first].ConnectedAddr()), first, origin, records)
		})
	}
	joining.Wait()
	input := bufio.NewScanner(os.Stdin)
	fmt.Println("ready")
	input.Scan()
	var found map[string]float64
	if *recordRate == 0 {
		found = publishAll(leaders, *window)
	} else {
		start := time.Now()
		pace(leaders[first], first, origin, records)
		var times [][]float64
		for _, reader := range readers {
			times = append(times, reader())
		}
		found = figures(float64(records), start, slices.Concat(times...))
	}
	check(json.NewEncoder(os.Stdout).Encode(found))
	input.Scan()
}
