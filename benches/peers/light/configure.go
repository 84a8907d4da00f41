package main

import (
	"fmt"
	"strconv"
	"strings"

	"github.com/twmb/franz-go/pkg/kadm"
)

// configure changes settings of all running Kafka brokers. Each has the form NAME=NUMBER.
func configure(admin *kadm.Client, settings []string) {
	brokers := eventually(func() ([]int32, error) {
		found, err := admin.ListBrokers(ctx)
		if err == nil && len(found) < *replicas {
			err = fmt.Errorf("the cluster has only %d brokers", len(found))
		}
		return found.NodeIDs(), err
	})
	for _, setting := range settings {
		name, number, _ := strings.Cut(setting, "=")
		wanted := must(strconv.Atoi(number))
		for value := valueOf(admin, brokers[0], name); value != wanted; {
			if strings.HasPrefix(name, "num.") {
				// One change may at most halve or double a pool of threads.
				value = min(max(wanted, (value+1)/2), value*2)
			} else {
				value = wanted
			}
			change := []kadm.AlterConfig{{Name: name, Value: new(strconv.Itoa(value))}}
			check(must(admin.AlterBrokerConfigs(ctx, change))[0].Err)
			for _, id := range brokers {
				eventually(func() (found int, err error) {
					if found = valueOf(admin, id, name); found != value {
						err = fmt.Errorf("broker %d has %s=%d instead of %d", id, name, found, value)
					}
					return found, err
				})
			}
		}
	}
}

func valueOf(admin *kadm.Client, id int32, name string) int {
	values := map[string]string{}
	for _, it := range must(admin.DescribeBrokerConfigs(ctx, id))[0].Configs {
		values[it.Key] = it.MaybeValue()
	}
	return must(strconv.Atoi(values[name]))
}
