package main

import (
	"bytes"
	"crypto/rand"
	"encoding/json"
	"flag"
	"fmt"
	"log"
	"os"
	"strconv"
	"time"

	"github.com/nats-io/nats.go"
)

// The operations at the end of the reply subject of a fast batch.
const batchStart, batchAppend, batchCommit = ".0.$FI", ".1.$FI", ".2.$FI"

var (
	natsStreams = flag.Int("streams", 0, "the streams that stand for the topic, if the broker is NATS")
	fastBatches = flag.Bool("fast-batches", false, "whether NATS acknowledges many messages at once")
)

type streamInfo struct {
	Error   *struct{ Description string }
	State   struct{ Messages int }
	Cluster struct{ Leader string }
}

func callStream(connection *nats.Conn, verb, name string, body []byte) streamInfo {
	return eventually(func() (info streamInfo, err error) {
		response, err := connection.Request("$JS.API.STREAM."+verb+"."+name, body, 10*time.Second)
		if err != nil {
			return info, err
		}
		check(json.Unmarshal(response.Data, &info))
		if info.Error != nil || (verb == "INFO" && info.Cluster.Leader == "") {
			return info, fmt.Errorf("%s of stream %s: %s", verb, name, response.Data)
		}
		return info, nil
	})
}

// acknowledged returns the number of stored messages after a response.
func acknowledged(response []byte, before int) int {
	if !bytes.Contains(response, []byte(`"seq"`)) || bytes.Contains(response, []byte(`"error"`)) {
		log.Fatalf("NATS has refused a message: %q", response)
	}
	if !*fastBatches {
		return before + 1
	}
	var ack struct {
		Type       string
		Seq, Count int
	}
	check(json.Unmarshal(response, &ack))
	switch ack.Type {
	case "ack":
		return ack.Seq
	case "gap":
		log.Fatalf("NATS has dropped messages: %s", response)
	}
	return ack.Count
}

// publish keeps `window` messages in flight, and returns the milliseconds that each has taken.
func publish(leader *nats.Conn, subject string, window int, end time.Time) (times []float64) {
	value, inbox := make([]byte, *size), "_."+rand.Text()[:8]
	must(rand.Read(value))
	responses := must(leader.SubscribeSync(inbox + ".>"))
	// The id of the batch, the messages for each acknowledgement, and the reaction to a gap.
	batch := fmt.Sprintf("%s.%d.fail.", inbox, max(1, window/maxInFlight))
	reply, sentAt := inbox+".a", make([]time.Time, window)
	for sent, isLast := 0, false; !isLast || len(times) < sent; {
		if isLast || sent-len(times) == window {
			for stored := acknowledged(must(responses.NextMsg(timeout)).Data, len(times)); len(times) < stored; {
				times = append(times, time.Since(sentAt[len(times)%window]).Seconds()*1e3)
			}
			continue
		}
		now := time.Now()
		sentAt[sent%window], isLast = now, now.After(end)
		sent++
		if *fastBatches {
			operation := batchAppend
			if isLast {
				operation = batchCommit
			} else if sent == 1 {
				operation = batchStart
			}
			reply = batch + strconv.Itoa(sent) + operation
		}
		check(leader.PublishRequest(subject, reply, value))
	}
	return times
}

func connectToNATS(address string) *nats.Conn {
	options := []nats.Option{nats.NoReconnect(), nats.Timeout(timeout)}
	if *usesTLS {
		options = append(options, nats.Secure(tlsConfig()))
	}
	return must(nats.Connect(address, options...))
}

func connectToLeaders(connection *nats.Conn, names []string) map[string]*nats.Conn {
	leaders := map[string]*nats.Conn{}
	for _, name := range names {
		// The harness names each server after its port.
		address := "127.0.0.1:" + callStream(connection, "INFO", name, nil).Cluster.Leader
		leaders[name] = connectToNATS(address)
	}
	return leaders
}

// publishAll divides the messages in flight among the streams.
func publishAll(leaders map[string]*nats.Conn, inFlight int) map[string]float64 {
	window := max(1, inFlight/len(leaders))
	start, finished := time.Now(), make(chan []float64)
	for name, leader := range leaders {
		go func() { finished <- publish(leader, name, window, start.Add(*duration)) }()
	}
	var times []float64
	for range leaders {
		times = append(times, <-finished...)
	}
	return figures(float64(len(times)), start, times)
}

// jetStream runs a command on the streams of the topic. The subject of each is its name.
func jetStream(command string) {
	connection := connectToNATS(*broker)
	var names []string
	for index := range *natsStreams {
		names = append(names, fmt.Sprintf("%s-%d", *topic, index))
	}
	switch command {
	case "create":
		for _, name := range names {
			settings := map[string]any{"name": name, "storage": "file", "num_replicas": *replicas, "allow_batched": *fastBatches}
			callStream(connection, "CREATE", name, must(json.Marshal(settings)))
		}
	case "produce":
		// As many records as the Kafka producers with the same flags have in flight.
		inFlight := *producers * *replicas * maxInFlight * *maxBatches * *batchRecords
		check(json.NewEncoder(os.Stdout).Encode(publishAll(connectToLeaders(connection, names), inFlight)))
	case "row":
		natsRow(connection, names)
	case "keys":
		natsKeys(connection, names, flag.Arg(1))
	case "count":
		records := 0
		for _, name := range names {
			records += callStream(connection, "INFO", name, nil).State.Messages
		}
		fmt.Printf("{\"records\": %d}\n", records)
	case "delete":
		for _, name := range names {
			callStream(connection, "DELETE", name, nil)
		}
	default:
		log.Fatalf("unknown command %q for NATS: use create, produce, row, keys, count or delete", command)
	}
}
