package main

import (
	"crypto/tls"
	"crypto/x509"
	"flag"
	"fmt"
	"log"
	"net"
	"os"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/sasl"
	"github.com/twmb/franz-go/pkg/sasl/scram"
)

const dialTimeout = 10 * time.Second

var (
	usesTLS   = flag.Bool("tls", false, "whether connections use TLS")
	caFile    = flag.String("ca", "", "the PEM file that verifies brokers, instead of the system's")
	user      = flag.String("user", "", "the user for SCRAM, whose password is $QUIPU_PASSWORD")
	mechanism = flag.String("mechanism", "SCRAM-SHA-512", "SCRAM-SHA-256 or SCRAM-SHA-512")
)

var tlsConfig = sync.OnceValue(func() *tls.Config {
	config := &tls.Config{}
	if *caFile != "" {
		config.RootCAs = x509.NewCertPool()
		if !config.RootCAs.AppendCertsFromPEM(must(os.ReadFile(*caFile))) {
			log.Fatalf("%s has no certificate in PEM", *caFile)
		}
	}
	return config
})

func credentials() sasl.Mechanism {
	auth := scram.Auth{User: *user, Pass: os.Getenv("QUIPU_PASSWORD")}
	if *mechanism == "SCRAM-SHA-256" {
		return auth.AsSha256Mechanism()
	}
	return auth.AsSha512Mechanism()
}

func securityOptions() (options []kgo.Opt) {
	if *usesTLS {
		options = append(options, kgo.DialTLSConfig(tlsConfig()))
	}
	if *user != "" {
		options = append(options, kgo.SASL(credentials()))
	}
	return options
}

// dial returns a connection that is ready for Kafka requests.
func dial(address string) (socket net.Conn, err error) {
	dialer := &net.Dialer{Timeout: dialTimeout}
	if *usesTLS {
		socket, err = tls.DialWithDialer(dialer, "tcp", address, tlsConfig())
	} else {
		socket, err = dialer.Dial("tcp", address)
	}
	if err == nil && *user != "" {
		if err = logIn(socket, address); err != nil {
			err = fmt.Errorf("the login at %s failed: %w", address, err)
		}
	}
	return socket, err
}

func exchange(socket net.Conn, request kmsg.Request, response kmsg.Response) error {
	response.SetVersion(request.GetVersion())
	formatter := kmsg.NewRequestFormatter(kmsg.FormatterClientID("light"))
	if _, err := socket.Write(formatter.AppendRequest(nil, request, 0)); err != nil {
		return err
	}
	body, err := readFrame(socket)
	if err != nil {
		return err
	}
	return response.ReadFrom(body)
}

// logIn leaves a deadline on the socket, which each load replaces with its own.
func logIn(socket net.Conn, address string) error {
	check(socket.SetDeadline(time.Now().Add(dialTimeout)))
	var offer kmsg.SASLHandshakeResponse
	handshake := kmsg.SASLHandshakeRequest{Version: 1, Mechanism: credentials().Name()}
	if err := exchange(socket, &handshake, &offer); err != nil {
		return err
	}
	if err := kerr.ErrorForCode(offer.ErrorCode); err != nil {
		return err
	}
	session, message, err := credentials().Authenticate(ctx, address)
	for isDone := false; err == nil && !isDone; {
		var answer kmsg.SASLAuthenticateResponse
		request := kmsg.SASLAuthenticateRequest{Version: 1, SASLAuthBytes: message}
		if err = exchange(socket, &request, &answer); err == nil {
			err = kerr.ErrorForCode(answer.ErrorCode)
		}
		if err == nil {
			isDone, message, err = session.Challenge(answer.SASLAuthBytes)
		}
	}
	return err
}
