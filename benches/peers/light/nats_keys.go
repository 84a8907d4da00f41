package main

import (
	"bytes"
	"crypto/rand"
	"encoding/json"
	"flag"
	"fmt"
	"log"
	random "math/rand/v2"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/nats-io/nats.go"
)

// The unacknowledged messages of each stream while it is filled.
const fillWindow = 2000

var (
	keyCount      = flag.Int("keys", 100_000, "the keys, each of which is a subject of NATS")
	recordsPerKey = flag.Int("records-per-key", 1, "the records of each key before the measurement")
	tasks         = flag.Int("tasks", 256, "the tasks, each of which awaits an operation before its next one")
)

// keyTask has an inbox at the leader of each stream. A key belongs to one stream.
type keyTask struct {
	names   []string
	leaders map[string]*nats.Conn
	inboxes map[string]*nats.Subscription
	value   []byte
}

func newKeyTask(names []string, leaders map[string]*nats.Conn) *keyTask {
	task := &keyTask{names, leaders, map[string]*nats.Subscription{}, make([]byte, *size)}
	must(rand.Read(task.value))
	for name, leader := range leaders {
		task.inboxes[name] = must(leader.SubscribeSync("_." + rand.Text()[:8]))
	}
	return task
}

func (task *keyTask) locate(key int) (stream, subject string) {
	stream = task.names[key%len(task.names)]
	return stream, fmt.Sprintf("%s.%08d", stream, key)
}

func (task *keyTask) send(stream string, message *nats.Msg) {
	message.Reply = task.inboxes[stream].Subject
	check(task.leaders[stream].PublishMsg(message))
}

func (task *keyTask) receive(stream string) *nats.Msg {
	return must(task.inboxes[stream].NextMsg(timeout))
}

// fill writes the keys of one stream in rounds, so that other keys lie between a key's records.
func (task *keyTask) fill(index int) {
	sent, stored := 0, 0
	for range *recordsPerKey {
		for key := index; key < *keyCount; key += len(task.names) {
			stream, subject := task.locate(key)
			task.send(stream, &nats.Msg{Subject: subject, Data: task.value})
			if sent++; sent-stored == fillWindow {
				stored = acknowledged(task.receive(stream).Data, stored)
			}
		}
	}
	for stored < sent {
		stored = acknowledged(task.receive(task.names[index]).Data, stored)
	}
}

// last returns the sequence of a key's last message. A direct get is the fastest read of NATS: one
// replica answers, and no quorum confirms it.
func (task *keyTask) last(key int) string {
	stream, subject := task.locate(key)
	task.send(stream, &nats.Msg{Subject: "$JS.API.DIRECT.GET." + stream + "." + subject})
	response := task.receive(stream)
	if response.Header.Get("Status") != "" {
		log.Fatalf("NATS has not returned the last message of %s: %v", subject, response.Header)
	}
	return response.Header.Get("Nats-Sequence")
}

// history reads all messages of a key with one direct get, which needs no consumer.
func (task *keyTask) history(key int) {
	stream, subject := task.locate(key)
	request := fmt.Appendf(nil, `{"seq":1,"next_by_subj":%q,"batch":%d}`, subject, *recordsPerKey)
	task.send(stream, &nats.Msg{Subject: "$JS.API.DIRECT.GET." + stream, Data: request})
	found := 0
	for task.receive(stream).Header.Get("Status") == "" {
		found++
	}
	if found != *recordsPerKey {
		log.Fatalf("NATS has returned %d messages of %s", found, subject)
	}
}

// command reads a key, and appends unless it has changed. It returns the conflicts before success.
func (task *keyTask) command(key int) (conflicts int64) {
	stream, subject := task.locate(key)
	for ; ; conflicts++ {
		condition := nats.Header{nats.ExpectedLastSubjSeqHdr: {task.last(key)}}
		task.send(stream, &nats.Msg{Subject: subject, Header: condition, Data: task.value})
		if response := task.receive(stream).Data; !bytes.Contains(response, []byte("wrong last sequence")) {
			acknowledged(response, 0)
			return conflicts
		}
	}
}

func fillKeys(connection *nats.Conn, names []string) {
	for _, name := range names {
		settings := map[string]any{
			"name": name, "subjects": []string{name + ".*"}, "storage": "file", "num_replicas": *replicas, "allow_direct": true,
		}
		callStream(connection, "CREATE", name, must(json.Marshal(settings)))
	}
	leaders := connectToLeaders(connection, names)
	var filling sync.WaitGroup
	for index := range names {
		filling.Go(func() { newKeyTask(names, leaders).fill(index) })
	}
	filling.Wait()
}

// natsKeys does the work of `quipu bench keys`.
func natsKeys(connection *nats.Conn, names []string, operation string) {
	if operation == "fill" {
		fillKeys(connection, names)
		return
	}
	var conflicts atomic.Int64
	operate, isKnown := map[string]func(*keyTask, int){
		"command": func(task *keyTask, key int) { conflicts.Add(task.command(key)) },
		"last":    func(task *keyTask, key int) { task.last(key) },
		"history": (*keyTask).history,
	}[operation]
	if !isKnown {
		log.Fatalf("unknown operation %q: use fill, command, last or history", operation)
	}
	// The streams of one leader share a connection, so that their messages share its writes.
	leaders, byAddress := connectToLeaders(connection, names), map[string]*nats.Conn{}
	for name, leader := range leaders {
		if byAddress[leader.ConnectedAddr()] == nil {
			byAddress[leader.ConnectedAddr()] = leader
		}
		leaders[name] = byAddress[leader.ConnectedAddr()]
	}
	all, times := make([]*keyTask, *tasks), make([][]float64, *tasks)
	for index := range all {
		all[index] = newKeyTask(names, leaders)
	}
	var running sync.WaitGroup
	start := time.Now()
	for index, task := range all {
		running.Go(func() {
			for began := time.Now(); began.Sub(start) < *duration; began = time.Now() {
				operate(task, random.IntN(*keyCount))
				times[index] = append(times[index], time.Since(began).Seconds()*1e3)
			}
		})
	}
	running.Wait()
	joined := slices.Concat(times...)
	found := figures(float64(len(joined)), start, joined)
	found["conflicts"] = float64(conflicts.Load())
	check(json.NewEncoder(os.Stdout).Encode(found))
}
