//go:build ignore

// Prints the records of a topic as a member of a group, until Ctrl-C or SIGTERM.
//
// Usage: go run consume.go HOST:PORT[,HOST:PORT…] TOPIC GROUP
package main

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"os"
	"os/signal"
	"syscall"

	cluster "example"
	quipuv1 "example/quipu/v1"
)

func main() {
	if len(os.Args) != 4 {
		log.Fatal("usage: consume ADDRESSES TOPIC GROUP")
	}
	stop := make(chan os.Signal, 1)
	signal.Notify(stop, os.Interrupt, syscall.SIGTERM)
	nodes, err := cluster.Connect(os.Args[1])
	check(err)
	client, ctx := quipuv1.NewRecordsClient(nodes), context.Background()
	opened, err := client.OpenConsumer(ctx, &quipuv1.OpenConsumerRequest{Topic: os.Args[2], Group: os.Args[3]})
	check(err)
	consumer, output := opened.Consumer, bufio.NewWriter(os.Stdout)
	for len(stop) == 0 {
		polled, err := client.Poll(ctx, &quipuv1.PollRequest{Consumer: consumer})
		check(err)
		for _, record := range polled.Records {
			fmt.Fprintf(output, "%d\t%d\t%s\t%s\n", record.Partition, record.Offset, record.Key, record.Value)
		}
		check(output.Flush())
		// The next call with this token commits the records.
		consumer = polled.Consumer
	}
	_, err = client.CloseConsumer(ctx, &quipuv1.CloseConsumerRequest{Consumer: consumer})
	check(err)
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
