package main

import (
	"context"
	"fmt"
	"net"

	"github.com/twmb/franz-go/pkg/kadm"
)

// interfaceOf returns the name of the network interface that has the local address of a socket.
func interfaceOf(socket net.Conn) string {
	local := socket.LocalAddr().(*net.TCPAddr).IP
	for _, it := range must(net.Interfaces()) {
		for _, address := range must(it.Addrs()) {
			if network, ok := address.(*net.IPNet); ok && network.IP.Equal(local) {
				return it.Name
			}
		}
	}
	return ""
}

// describeBrokers fails soon unless each broker accepts a connection at its advertised address.
func describeBrokers(admin *kadm.Client) (found []map[string]any) {
	limited, cancel := context.WithTimeout(ctx, dialTimeout)
	defer cancel()
	for _, it := range must(admin.ListBrokers(limited)) {
		address := net.JoinHostPort(it.Host, fmt.Sprint(it.Port))
		socket, err := dial(address)
		if err != nil {
			check(fmt.Errorf("broker %d advertises %s: %w", it.NodeID, address, err))
		}
		found = append(found, map[string]any{
			"id": it.NodeID, "address": address, "rack": it.Rack, "interface": interfaceOf(socket),
		})
		socket.Close()
	}
	return found
}

// describeTopic returns no settings if the user may not read them.
func describeTopic(admin *kadm.Client) map[string]string {
	values := map[string]string{}
	described, _ := admin.DescribeTopicConfigs(ctx, *topic)
	for _, resource := range described {
		for _, it := range resource.Configs {
			values[it.Key] = it.MaybeValue()
		}
	}
	return values
}
