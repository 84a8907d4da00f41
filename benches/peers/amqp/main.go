// Measures a quorum queue of RabbitMQ: the rate of single messages, and their latency.
// Prints the figures as JSON.
package main

import (
	"encoding/json"
	"flag"
	"log"
	"math"
	"os"
	"slices"
	"sync/atomic"
	"time"

	amqp "github.com/rabbitmq/amqp091-go"
)

const (
	channelsPerConnection = 64
	maxUnconfirmed        = 1000
	maxDuration           = 8 * time.Second
)

var (
	address = flag.String("address", "127.0.0.1:5672", "the host and port of the broker")
	scale   = flag.Float64("scale", 1, "the factor for all numbers of messages")
	message = amqp.Publishing{DeliveryMode: amqp.Persistent, Body: make([]byte, 100)}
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

func amount(full float64) int {
	return int(math.Ceil(full * *scale))
}

func connect() *amqp.Connection {
	return must(amqp.Dial("amqp://" + *address))
}

// declare creates a quorum queue and returns a channel with publisher confirms.
func declare(queue string) *amqp.Channel {
	channel := must(connect().Channel())
	must(channel.QueueDeclare(queue, true, false, false, false, amqp.Table{"x-queue-type": "quorum"}))
	check(channel.Confirm(false))
	return channel
}

// send publishes messages and waits until the broker has confirmed all of them.
func send(channel *amqp.Channel, queue string, count int) {
	for ; count > 0; count -= maxUnconfirmed {
		var pending []*amqp.DeferredConfirmation
		for range min(count, maxUnconfirmed) {
			pending = append(pending, must(channel.PublishWithDeferredConfirm("", queue, false, false, message)))
		}
		for _, confirmation := range pending {
			if !confirmation.Wait() {
				log.Fatalf("queue %s rejected a message", queue)
			}
		}
	}
}

func consume(connection *amqp.Connection, queue string, prefetch int) <-chan amqp.Delivery {
	channel := must(connection.Channel())
	check(channel.Qos(prefetch, 0, false))
	return must(channel.Consume(queue, "", false, false, false, false, nil))
}

// drain fills a queue and acknowledges its messages one by one. It returns the messages per second.
func drain(queue string, consumers, prefetch int) float64 {
	count := amount(100_000)
	send(declare(queue), queue, count)
	var connection *amqp.Connection
	var streams []<-chan amqp.Delivery
	for number := range consumers {
		if number%channelsPerConnection == 0 {
			connection = connect()
			defer connection.Close()
		}
		streams = append(streams, consume(connection, queue, prefetch))
	}
	var acknowledged atomic.Int64
	empty, start := make(chan struct{}), time.Now()
	for _, stream := range streams {
		go func() {
			for delivery := range stream {
				if delivery.Ack(false) == nil && acknowledged.Add(1) == int64(count) {
					close(empty)
				}
			}
		}()
	}
	select {
	case <-empty:
	case <-time.After(maxDuration):
	}
	return float64(acknowledged.Load()) / time.Since(start).Seconds()
}

// latency returns the sorted times from publishing a message to its delivery, in milliseconds.
func latency(queue string) []float64 {
	channel := declare(queue)
	deliveries := consume(connect(), queue, 256)
	var times []float64
	for range amount(2000) {
		start := time.Now()
		check(channel.Publish("", queue, false, false, message))
		delivery := <-deliveries
		times = append(times, time.Since(start).Seconds()*1000)
		check(delivery.Ack(false))
		// AMQP does not confirm an acknowledgement. Without a pause, its sync would delay the next
		// message.
		time.Sleep(time.Millisecond)
	}
	slices.Sort(times)
	return times
}

func main() {
	flag.Parse()
	defer func() {
		for _, queue := range []string{"latency", "separate", "shared"} {
			must(must(connect().Channel()).QueueDelete(queue, false, false, false))
		}
	}()
	times := latency("latency")
	check(json.NewEncoder(os.Stdout).Encode(map[string]float64{
		"p50 ms": times[len(times)/2],
		"p99 ms": times[len(times)*99/100],
		"256 channels with prefetch 1, messages/s":  drain("separate", 256, 1),
		"one channel with prefetch 256, messages/s": drain("shared", 1, 256),
	}))
}
