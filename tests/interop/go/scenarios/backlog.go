package scenarios

import (
	"fmt"
	"os"
	"time"
)

// The tuning that backlogs.py describes.
const (
	MinFetchBytes = 1 << 20
	MaxFetchBytes = 8 << 20
	MaxFetchWait  = 500 * time.Millisecond
)

// ReadBacklog runs `backlog TOPIC`, in which read passes each key to show. Returns false if there
// is no such command.
func ReadBacklog(read func(topic string, show func(key []byte))) bool {
	if len(os.Args) != 3 || os.Args[1] != "backlog" {
		return false
	}
	read(os.Args[2], func(key []byte) {
		fmt.Println(string(key))
		if string(key) == "end" {
			os.Exit(0)
		}
	})
	return true
}
