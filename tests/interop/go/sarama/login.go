package main

import (
	"github.com/IBM/sarama"
	"github.com/xdg-go/scram"

	"quipu/interop/scenarios"
)

// secure adds the login of the test to a configuration.
func secure(c *sarama.Config) {
	c.Net.TLS.Config = scenarios.TLS()
	c.Net.TLS.Enable = c.Net.TLS.Config != nil
	if !c.Net.TLS.Enable || scenarios.Mechanism == "SSL" {
		return
	}
	c.Net.SASL.Enable = true
	c.Net.SASL.Mechanism = sarama.SASLMechanism(scenarios.Mechanism)
	c.Net.SASL.User, c.Net.SASL.Password = scenarios.User, scenarios.Password
	c.Net.SASL.SCRAMClientGeneratorFunc = func() sarama.SCRAMClient { return &exchange{} }
	c.Net.SASL.TokenProvider = tokens{}
}

type tokens struct{}

func (tokens) Token() (*sarama.AccessToken, error) {
	token, err := scenarios.FetchToken()
	return &sarama.AccessToken{Token: token}, err
}

// sarama leaves SCRAM to the application.
type exchange struct{ *scram.ClientConversation }

func (e *exchange) Begin(user, password, actAs string) error {
	hash := scram.SHA256
	if scenarios.Mechanism == "SCRAM-SHA-512" {
		hash = scram.SHA512
	}
	e.ClientConversation = scenarios.Must(hash.NewClient(user, password, actAs)).NewConversation()
	return nil
}
