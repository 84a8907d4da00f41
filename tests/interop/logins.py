"""Writes the security settings of the clients. docs/security-clients.md shows the same ones."""

import dataclasses

import nodes

# SSL stands for a client certificate without SASL.
MECHANISMS = ["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512", "OAUTHBEARER", "SSL"]
JAVA_PACKAGE = "org.apache.kafka.common.security"


def properties(settings):
    return "".join(f"{name}={value}\n" for name, value in settings.items())


@dataclasses.dataclass
class Login:
    """A user of a secure cluster. `token` is the kind of token that it requests from the issuer."""

    cluster: nodes.Cluster
    mechanism: str
    user: str
    password: str
    token: str

    def __post_init__(self):
        self.certs, self.ca = self.cluster.certs / "users" / self.user, self.cluster.certs / "ca.crt"
        self.token_url = f"{self.cluster.issuer.url}/{self.token}"

    def java(self):
        trust = {"ssl.truststore.type": "PEM", "ssl.truststore.location": self.ca}
        if self.mechanism == "SSL":
            key = {"ssl.keystore.type": "PEM", "ssl.keystore.location": self.certs / "client.pem"}
            return {**trust, **key, "security.protocol": "SSL"}
        settings = {**trust, "security.protocol": "SASL_SSL", "sasl.mechanism": self.mechanism}
        module = "plain.Plain" if self.mechanism == "PLAIN" else "scram.Scram"
        options = {"username": self.user, "password": self.password}
        if self.mechanism == "OAUTHBEARER":
            module, options = "oauthbearer.OAuthBearer", trust
            settings |= {
                "sasl.login.callback.handler.class": f"{JAVA_PACKAGE}.{module}LoginCallbackHandler",
                "sasl.oauthbearer.token.endpoint.url": self.token_url,
                "sasl.oauthbearer.client.credentials.client.id": self.user,
                "sasl.oauthbearer.client.credentials.client.secret": self.password,
            }
        listed = " ".join(f'{name}="{value}"' for name, value in options.items())
        return {**settings, "sasl.jaas.config": f"{JAVA_PACKAGE}.{module}LoginModule required {listed};"}

    def librdkafka(self):
        if self.mechanism == "SSL":
            key = {"ssl.certificate.location": self.certs / "client.crt", "ssl.key.location": self.certs / "client.key"}
            return {"security.protocol": "SSL", "ssl.ca.location": self.ca, **key}
        settings = {"security.protocol": "SASL_SSL", "ssl.ca.location": self.ca, "sasl.mechanism": self.mechanism}
        if self.mechanism != "OAUTHBEARER":
            return {**settings, "sasl.username": self.user, "sasl.password": self.password}
        return settings | {
            "sasl.oauthbearer.method": "oidc",
            "sasl.oauthbearer.token.endpoint.url": self.token_url,
            "sasl.oauthbearer.client.id": self.user,
            "sasl.oauthbearer.client.secret": self.password,
            "https.ca.location": self.ca,
        }

    def command_line(self):
        """Returns the variables with which `quipu` presents the same credentials over gRPC."""
        if self.mechanism == "SSL":
            return {"QUIPU_CERTS_DIR": self.certs}
        if self.mechanism == "OAUTHBEARER":
            token = self.cluster.issuer.token(self.user, self.token)
            return {"QUIPU_TLS_CA": self.ca, "QUIPU_TOKEN_FILE": self.cluster.new_file(token)}
        return {"QUIPU_TLS_CA": self.ca, "QUIPU_USER": self.user, "QUIPU_PASSWORD_FILE": self.cluster.new_file(self.password)}

    def environment(self):
        """Returns the environment of a test program. Without LOGIN_MECHANISM, it uses plaintext."""
        return nodes.environment(self.cluster) | self.command_line() | {
            "LOGIN_MECHANISM": self.mechanism,
            "LOGIN_CERTS": self.certs,
            "LOGIN_USER": self.user,
            "LOGIN_PASSWORD": self.password,
            "LOGIN_TOKEN_URL": self.token_url,
            "LOGIN_PROPERTIES": self.cluster.new_file(properties(self.java())),
            "KCAT_CONFIG": self.cluster.new_file(properties(self.librdkafka())),
            # The tests of franz-go's own module cannot combine TLS with SASL.
            "KGO_TEST_TLS": f"ca:{self.ca},cert:{self.certs}/client.crt,key:{self.certs}/client.key",
        }
