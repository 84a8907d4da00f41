package main

import (
	"flag"
	"net"
	"time"
)

// Each direction of a connection holds at most this many reads.
const maxReads, maxReadBytes = 256, 128 << 10

var (
	listen    = flag.String("listen", "", "the address at which the link accepts connections")
	roundTrip = flag.Duration("round-trip", 0, "the time that the link adds to a round trip")
)

// carry copies one direction. Reading continues while earlier bytes wait, so the delay does not
// limit the bandwidth.
func carry(source, sink net.Conn) {
	type parcel struct {
		bytes   []byte
		arrival time.Time
	}
	underway, spare := make(chan parcel, maxReads), make(chan []byte, maxReads+2)
	go func() {
		defer close(underway)
		for {
			if len(spare) == 0 {
				spare <- make([]byte, maxReadBytes)
			}
			buffer := <-spare
			count, err := source.Read(buffer[:maxReadBytes])
			if err != nil {
				return
			}
			underway <- parcel{buffer[:count], time.Now().Add(*roundTrip / 2)}
		}
	}()
	for it := range underway {
		time.Sleep(time.Until(it.arrival))
		// After a failure, the other direction ends and closes the source.
		_, _ = sink.Write(it.bytes)
		spare <- it.bytes
	}
	sink.Close()
}

// link forwards connections to the broker until the process is killed.
func link() {
	for listener := must(net.Listen("tcp", *listen)); ; {
		near := must(listener.Accept())
		if far, err := net.Dial("tcp", *broker); err != nil {
			near.Close()
		} else {
			go carry(near, far)
			go carry(far, near)
		}
	}
}
