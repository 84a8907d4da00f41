// Package cluster sends gRPC calls to any node. docs/grpc.md shows how to generate the code that
// produce.go and consume.go need.
package cluster

import (
	"context"
	"log"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
)

const (
	attemptTimeout = 15 * time.Second
	patience       = 5 * time.Minute
	// A response has at least one record, and a topic can allow 32 MiB for it.
	maxResponseBytes = 64 << 20
)

var retryable = []codes.Code{codes.Unavailable, codes.DeadlineExceeded, codes.Canceled, codes.ResourceExhausted}

// Cluster is a connection for a generated client. One goroutine may use it at a time.
type Cluster struct {
	*grpc.ClientConn
	others []*grpc.ClientConn
}

// Connect takes addresses that are separated by commas.
func Connect(addresses string) (*Cluster, error) {
	var nodes []*grpc.ClientConn
	for address := range strings.SplitSeq(addresses, ",") {
		node, err := grpc.NewClient(address,
			grpc.WithTransportCredentials(insecure.NewCredentials()),
			grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(maxResponseBytes)))
		if err != nil {
			return nil, err
		}
		nodes = append(nodes, node)
	}
	return &Cluster{nodes[0], nodes[1:]}, nil
}

// Invoke sends the same request to one node after another, until one of them completes it.
func (c *Cluster) Invoke(ctx context.Context, method string, request, reply any, options ...grpc.CallOption) error {
	ctx, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	for {
		attempt, cancel := context.WithTimeout(ctx, attemptTimeout)
		err := c.ClientConn.Invoke(attempt, method, request, reply, options...)
		cancel()
		if !slices.Contains(retryable, status.Code(err)) || ctx.Err() != nil {
			return err
		}
		log.Printf("repeating %s: %v", method, err)
		nodes := append(c.others, c.ClientConn)
		c.ClientConn, c.others = nodes[0], nodes[1:]
		time.Sleep(200 * time.Millisecond)
	}
}
