//go:build ignore

// Stores each line KEY:VALUE of the standard input once.
//
// Usage: go run produce.go HOST:PORT[,HOST:PORT…] TOPIC
package main

import (
	"bufio"
	"context"
	"log"
	"os"
	"strings"

	cluster "example"
	quipuv1 "example/quipu/v1"
)

func main() {
	if len(os.Args) != 3 {
		log.Fatal("usage: produce ADDRESSES TOPIC")
	}
	nodes, err := cluster.Connect(os.Args[1])
	check(err)
	client, ctx := quipuv1.NewRecordsClient(nodes), context.Background()
	opened, err := client.OpenProducer(ctx, &quipuv1.OpenProducerRequest{Topic: os.Args[2]})
	check(err)
	producer, lines := opened.Producer, bufio.NewScanner(os.Stdin)
	for {
		var records []*quipuv1.PlainRecord
		for len(records) < 100 && lines.Scan() {
			key, value, _ := strings.Cut(lines.Text(), ":")
			records = append(records, &quipuv1.PlainRecord{Key: []byte(key), Value: []byte(value)})
		}
		check(lines.Err())
		if len(records) == 0 {
			return
		}
		appended, err := client.Append(ctx, &quipuv1.AppendRequest{Producer: producer, Records: records})
		check(err)
		producer = appended.Producer
	}
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
