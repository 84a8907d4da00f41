package scenarios

import (
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"net/http"
	"net/url"
	"os"
)

// The login of the test program, which logins.py describes.
var (
	Mechanism = os.Getenv("LOGIN_MECHANISM")
	User      = os.Getenv("LOGIN_USER")
	Password  = os.Getenv("LOGIN_PASSWORD")
)

// Must returns the value, or ends the program with the error.
func Must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

// TLS returns the configuration for the login, or nil for plaintext.
func TLS() *tls.Config {
	if Mechanism == "" {
		return nil
	}
	certs := os.Getenv("LOGIN_CERTS")
	config := &tls.Config{RootCAs: x509.NewCertPool()}
	config.RootCAs.AppendCertsFromPEM(Must(os.ReadFile(certs + "/ca.crt")))
	if Mechanism == "SSL" {
		config.Certificates = []tls.Certificate{Must(tls.LoadX509KeyPair(certs+"/client.crt", certs+"/client.key"))}
	}
	return config
}

// FetchToken asks the identity provider for a new token.
func FetchToken() (string, error) {
	endpoint := Must(url.Parse(os.Getenv("LOGIN_TOKEN_URL")))
	endpoint.User = url.UserPassword(User, Password)
	client := http.Client{Transport: &http.Transport{TLSClientConfig: TLS()}}
	response, err := client.PostForm(endpoint.String(), url.Values{"grant_type": {"client_credentials"}})
	if err != nil {
		return "", err
	}
	defer response.Body.Close()
	var body struct {
		Token string `json:"access_token"`
	}
	err = json.NewDecoder(response.Body).Decode(&body)
	return body.Token, err
}
