package main

import (
	"context"
	"encoding/json"
	"log"
	"os"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/kversion"
)

// runCommand runs `once GROUP TOPIC` or `requests` for tests/security. The first error ends the
// program. Returns false if there is no such command.
func runCommand() bool {
	switch {
	case len(os.Args) == 4 && os.Args[1] == "once":
		once(context.Background(), os.Args[2], os.Args[3])
	case len(os.Args) == 2 && os.Args[1] == "requests":
		sendRequests(context.Background())
	default:
		return false
	}
	return true
}

func exitOn(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

// once writes a record and reads one.
func once(ctx context.Context, group, topic string) {
	exitOn(client().Ping(ctx))
	exitOn(produce(ctx, topic, numbered(1)))
	consumer := client(kgo.ConsumerGroup(group), kgo.ConsumeTopics(topic))
	defer consumer.Close()
	exitOn(consumer.PollFetches(ctx).Err())
}

// sendRequests reads JSON objects with the key, the version and the fields of a request. It sends
// each to the first broker and prints the response as a line of JSON.
func sendRequests(ctx context.Context) {
	// A client keeps its versions, so they are set before it is created.
	versions := kversion.Stable()
	var requests []kmsg.Request
	for input := json.NewDecoder(os.Stdin); input.More(); {
		var wanted struct {
			Key, Version int16
			Fields       json.RawMessage
		}
		exitOn(input.Decode(&wanted))
		request := kmsg.RequestForKey(wanted.Key)
		exitOn(json.Unmarshal(wanted.Fields, request))
		versions.SetMaxKeyVersion(wanted.Key, wanted.Version)
		requests = append(requests, request)
	}
	sender := client(kgo.MaxVersions(versions))
	defer sender.Close()
	for _, request := range requests {
		response, err := sender.SeedBrokers()[0].Request(ctx, request)
		if err != nil {
			log.Fatalf("%s: %v", kmsg.NameForKey(request.Key()), err)
		}
		exitOn(json.NewEncoder(os.Stdout).Encode(response))
	}
}
