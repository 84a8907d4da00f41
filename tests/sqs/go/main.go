// Tests the AWS SDK for Go, which verifies the digests of bodies.
package main

import (
	"context"
	"errors"
	"log"
	"os"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/service/sqs"
	"github.com/aws/aws-sdk-go-v2/service/sqs/types"
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func credentials(context.Context) (aws.Credentials, error) {
	return aws.Credentials{
		AccessKeyID:     os.Getenv("AWS_ACCESS_KEY_ID"),
		SecretAccessKey: os.Getenv("AWS_SECRET_ACCESS_KEY"),
	}, nil
}

func main() {
	ctx, name, group := context.Background(), aws.String("go.fifo"), aws.String("group")
	client := sqs.New(sqs.Options{
		Region:       "us-east-1",
		BaseEndpoint: aws.String(os.Getenv("AWS_ENDPOINT_URL")),
		Credentials:  aws.CredentialsProviderFunc(credentials),
	})
	attributes := map[string]string{"FifoQueue": "true", "ContentBasedDeduplication": "true"}
	url := must(client.CreateQueue(ctx, &sqs.CreateQueueInput{QueueName: name, Attributes: attributes})).QueueUrl

	bodies := []string{"knot ñ <&>", "second"}
	must(client.SendMessage(ctx, &sqs.SendMessageInput{QueueUrl: url, MessageBody: &bodies[0], MessageGroupId: group}))
	entries := []types.SendMessageBatchRequestEntry{
		{Id: aws.String("duplicate"), MessageBody: &bodies[0], MessageGroupId: group},
		{Id: aws.String("new"), MessageBody: &bodies[1], MessageGroupId: group},
	}
	must(client.SendMessageBatch(ctx, &sqs.SendMessageBatchInput{QueueUrl: url, Entries: entries}))
	for _, body := range bodies {
		message := must(client.ReceiveMessage(ctx, &sqs.ReceiveMessageInput{QueueUrl: url, WaitTimeSeconds: 20})).Messages[0]
		if *message.Body != body {
			log.Fatalf("received %q instead of %q", *message.Body, body)
		}
		must(client.DeleteMessage(ctx, &sqs.DeleteMessageInput{QueueUrl: url, ReceiptHandle: message.ReceiptHandle}))
	}

	must(client.DeleteQueue(ctx, &sqs.DeleteQueueInput{QueueUrl: url}))
	var missing *types.QueueDoesNotExist
	if _, err := client.GetQueueUrl(ctx, &sqs.GetQueueUrlInput{QueueName: name}); !errors.As(err, &missing) {
		log.Fatalf("the deleted queue gives %v", err)
	}
}
