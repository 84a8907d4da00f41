package main

import (
	"context"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl"
	"github.com/twmb/franz-go/pkg/sasl/oauth"
	"github.com/twmb/franz-go/pkg/sasl/plain"
	"github.com/twmb/franz-go/pkg/sasl/scram"

	"quipu/interop/scenarios"
)

var mechanisms = map[string]sasl.Mechanism{
	"PLAIN":         plain.Auth{User: scenarios.User, Pass: scenarios.Password}.AsMechanism(),
	"SCRAM-SHA-256": scram.Auth{User: scenarios.User, Pass: scenarios.Password}.AsSha256Mechanism(),
	"SCRAM-SHA-512": scram.Auth{User: scenarios.User, Pass: scenarios.Password}.AsSha512Mechanism(),
	"OAUTHBEARER": oauth.Oauth(func(context.Context) (oauth.Auth, error) {
		token, err := scenarios.FetchToken()
		return oauth.Auth{Token: token}, err
	}),
}

// connect creates a client with the brokers and the login of the test.
func connect(options ...kgo.Opt) (*kgo.Client, error) {
	return kgo.NewClient(withLogin(options...)...)
}

func withLogin(options ...kgo.Opt) []kgo.Opt {
	with := []kgo.Opt{kgo.SeedBrokers(brokers...), kgo.DialTLSConfig(scenarios.TLS())}
	if mechanism, found := mechanisms[scenarios.Mechanism]; found {
		with = append(with, kgo.SASL(mechanism))
	}
	return append(with, options...)
}
