package main

import (
	"bufio"
	"cmp"
	"flag"
	"fmt"
	"math"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kmsg"
)

const (
	// The schedule starts this share of the duration before the measurement.
	leadInShare = 0.1
	// The time for the last responses.
	drainTimeout = 30 * time.Second
)

var grace = flag.Duration("grace", time.Second, "the time after a paced load for late requests")

// schedule has the planned times of one connection, whose requests have one batch each.
type schedule struct {
	first time.Time
	// The nanoseconds between two requests. A Duration would round them.
	interval float64
	// The measurement covers the requests that are planned between these times.
	start, end time.Time
}

func (s schedule) due(number int) time.Time {
	return s.first.Add(time.Duration(float64(number) * s.interval))
}

func (s schedule) measures(moment time.Time) bool {
	return !moment.Before(s.start) && moment.Before(s.end)
}

// outcome is the result of one connection.
type outcome struct {
	// The milliseconds from each planned time to the acknowledgement, and those by which the client
	// itself delayed a request.
	latencies, delays []float64
	// The acknowledgements and the sent bytes during the measurement.
	timely, bytes     int
	sendErr, replyErr error
	hasFailed         atomic.Bool
}

func millisecondsSince(moment time.Time) float64 {
	return time.Since(moment).Seconds() * 1e3
}

// send takes a slot for each request. A slot has the time at which it became free.
func (s *stream) send(plan schedule, slots chan time.Time, sent chan int, o *outcome) {
	defer close(sent)
	formatter := kmsg.NewRequestFormatter(kmsg.FormatterClientID("light"))
	for written := plan.first; plan.due(s.sent).Before(plan.end); written = time.Now() {
		due, free := plan.due(s.sent), <-slots
		time.Sleep(time.Until(due))
		if o.hasFailed.Load() || time.Since(plan.end) > *grace {
			return
		}
		s.advance(s.sent)
		s.frame = formatter.AppendRequest(s.frame[:0], &s.request, int32(s.sent))
		if plan.measures(time.Now()) {
			possible := slices.MaxFunc([]time.Time{due, free, written}, time.Time.Compare)
			o.delays, o.bytes = append(o.delays, millisecondsSince(possible)), o.bytes+len(s.frame)
		}
		sent <- s.sent
		s.sent++
		if _, o.sendErr = s.socket.Write(s.frame); o.sendErr != nil {
			return
		}
	}
}

// follow keeps a schedule. It stops at the first error, because later sequence numbers have a gap.
func (s *stream) follow(plan schedule) *outcome {
	check(s.socket.SetDeadline(plan.end.Add(*grace + drainTimeout)))
	slots, sent := make(chan time.Time, maxInFlight), make(chan int, maxInFlight)
	for range maxInFlight {
		slots <- plan.first
	}
	o, input := &outcome{}, bufio.NewReader(s.socket)
	go s.send(plan, slots, sent, o)
	for number := range sent {
		if err := s.awaitResponse(input); err != nil {
			o.replyErr = cmp.Or(o.replyErr, err)
			o.hasFailed.Store(true)
		} else if plan.measures(time.Now()) {
			o.timely++
		}
		if due := plan.due(number); plan.measures(due) {
			o.latencies = append(o.latencies, millisecondsSince(due))
		}
		slots <- time.Now()
	}
	// A request that was never sent counts with the time that it has waited at least.
	gaveUp := plan.end.Add(*grace)
	for number := s.sent; plan.due(number).Before(plan.end); number++ {
		if due := plan.due(number); plan.measures(due) {
			o.latencies = append(o.latencies, gaveUp.Sub(due).Seconds()*1e3)
		}
	}
	return o
}

func percentile(sorted []float64, share float64) float64 {
	if len(sorted) == 0 {
		return 0
	}
	return sorted[int(math.Ceil(share*float64(len(sorted))))-1]
}

// paced gives each partition the same rate, and counts each latency from the planned time. It
// prints a line at the start and at the end of the measurement, so that the caller can read meters.
func paced(streams []*stream) map[string]any {
	first, gap := time.Now(), float64(time.Second) / *requestRate
	start := first.Add(time.Duration(leadInShare * float64(*duration)))
	end, outcomes := start.Add(*duration), make([]*outcome, len(streams))
	var running sync.WaitGroup
	for index, s := range streams {
		interval := gap * float64(*producers**partitions) / float64(len(s.partitions))
		offset := time.Duration(interval * float64(index) / float64(len(streams)))
		plan := schedule{first.Add(offset), interval, start, end}
		running.Go(func() { outcomes[index] = s.follow(plan) })
	}
	time.Sleep(time.Until(start))
	fmt.Println("start")
	time.Sleep(time.Until(end))
	fmt.Println("end")
	running.Wait()

	var latencies, delays []float64
	var acknowledged, sent, timely, bytes int
	failure := ""
	for index, o := range outcomes {
		latencies, delays = append(latencies, o.latencies...), append(delays, o.delays...)
		acknowledged, sent = acknowledged+streams[index].records, sent+streams[index].sent
		timely, bytes = timely+o.timely, bytes+o.bytes
		if err := cmp.Or(o.replyErr, o.sendErr); err != nil {
			failure = err.Error()
		}
	}
	slices.Sort(latencies)
	slices.Sort(delays)
	seconds := duration.Seconds()
	return map[string]any{
		"records": acknowledged, "records in doubt": sent**batchRecords - acknowledged,
		"records/s": float64(timely**batchRecords) / seconds, "error": failure,
		"p50 ms": percentile(latencies, 0.5), "p99 ms": percentile(latencies, 0.99),
		"max ms": percentile(latencies, 1), "client delay ms": percentile(delays, 0.99),
		"Mbit/s": float64(bytes) * 8e-6 / seconds, "connections": len(streams),
		"cores": runtime.GOMAXPROCS(0),
	}
}
