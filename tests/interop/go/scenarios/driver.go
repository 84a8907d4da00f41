package scenarios

import (
	"bufio"
	"fmt"
	"os"
	"strconv"
	"strings"
	"time"
)

// PollTimeout is the time for which Driver.Poll waits for records.
const PollTimeout = 200 * time.Millisecond

// Driver has a method for each command that transactions.py describes.
type Driver interface {
	Init() error
	Begin() error
	End(commit bool) error
	Send(topic string, partition int32, value string) error
	Subscribe() error
	Poll() ([]string, error)
	AddOffset(offset int64) error
}

// Drive runs the commands from standard input. Returns false unless the argument is `driver`.
func Drive(open func(name string, timeout time.Duration) Driver) bool {
	if len(os.Args) != 2 || os.Args[1] != "driver" {
		return false
	}
	driver := open(os.Getenv("NAME"), Must(time.ParseDuration(os.Getenv("TIMEOUT_MS")+"ms")))
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		if values, err := dispatch(driver, strings.Fields(lines.Text())); err != nil {
			fmt.Printf("error %q\n", err)
		} else {
			fmt.Println("ok", strings.Join(values, " "))
		}
	}
	return true
}

func dispatch(driver Driver, words []string) ([]string, error) {
	switch words[0] {
	case "init":
		return nil, driver.Init()
	case "begin":
		return nil, driver.Begin()
	case "commit", "abort":
		return nil, driver.End(words[0] == "commit")
	case "send":
		return nil, driver.Send(words[1], int32(Must(strconv.Atoi(words[2]))), words[3])
	case "subscribe":
		return nil, driver.Subscribe()
	case "poll":
		return driver.Poll()
	case "offset":
		return nil, driver.AddOffset(int64(Must(strconv.Atoi(words[1]))))
	}
	return nil, fmt.Errorf("unknown command %s", words[0])
}
