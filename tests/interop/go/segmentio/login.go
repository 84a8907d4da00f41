package main

import (
	"github.com/segmentio/kafka-go"
	"github.com/segmentio/kafka-go/sasl"
	"github.com/segmentio/kafka-go/sasl/plain"
	"github.com/segmentio/kafka-go/sasl/scram"

	"quipu/interop/scenarios"
)

// Adds the login of the test to the defaults. Readers use the dialer, and writers the transport.
func init() {
	var mechanism sasl.Mechanism
	switch scenarios.Mechanism {
	case "PLAIN":
		mechanism = plain.Mechanism{Username: scenarios.User, Password: scenarios.Password}
	case "SCRAM-SHA-256":
		mechanism = scenarios.Must(scram.Mechanism(scram.SHA256, scenarios.User, scenarios.Password))
	case "SCRAM-SHA-512":
		mechanism = scenarios.Must(scram.Mechanism(scram.SHA512, scenarios.User, scenarios.Password))
	}
	kafka.DefaultDialer.TLS, kafka.DefaultDialer.SASLMechanism = scenarios.TLS(), mechanism
	transport := kafka.DefaultTransport.(*kafka.Transport)
	transport.TLS, transport.SASL = scenarios.TLS(), mechanism
}
