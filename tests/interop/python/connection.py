"""Reads the connection settings from the environment, which logins.py describes."""

import asyncio
import base64
import json
import os
import ssl
import urllib.request

from features import BOOTSTRAP

MECHANISM, CERTS, USER, PASSWORD = (os.environ.get(f"LOGIN_{name}") for name in ["MECHANISM", "CERTS", "USER", "PASSWORD"])


def tls_context():
    context = ssl.create_default_context(cafile=f"{CERTS}/ca.crt")
    if MECHANISM == "SSL":
        context.load_cert_chain(f"{CERTS}/client.crt", f"{CERTS}/client.key")
    return context


def fetch_token():
    headers = {"Authorization": b"Basic " + base64.b64encode(f"{USER}:{PASSWORD}".encode())}
    request = urllib.request.Request(os.environ["LOGIN_TOKEN_URL"], b"grant_type=client_credentials", headers)
    with urllib.request.urlopen(request, context=tls_context()) as response:
        return json.load(response)["access_token"]


def keyword_settings(token_provider):
    """Returns the settings for kafka-python and aiokafka."""
    settings = {"bootstrap_servers": BOOTSTRAP}
    if MECHANISM is None:
        return settings
    settings.update(security_protocol="SSL", ssl_context=tls_context())
    if MECHANISM == "SSL":
        return settings
    settings.update(security_protocol="SASL_SSL", sasl_mechanism=MECHANISM)
    if MECHANISM == "OAUTHBEARER":
        return {**settings, "sasl_oauth_token_provider": token_provider}
    return {**settings, "sasl_plain_username": USER, "sasl_plain_password": PASSWORD}


def kafka_python_settings():
    # Only the clients of this run are installed.
    from kafka.net.sasl.oauth import AbstractTokenProvider

    class Tokens(AbstractTokenProvider):
        def token(self):
            return fetch_token()

    return keyword_settings(Tokens())


def aiokafka_settings():
    from aiokafka.abc import AbstractTokenProvider

    class Tokens(AbstractTokenProvider):
        async def token(self):
            return await asyncio.to_thread(fetch_token)

    return keyword_settings(Tokens())


def librdkafka_settings():
    settings = {"bootstrap.servers": BOOTSTRAP}
    if MECHANISM is not None:
        with open(os.environ["KCAT_CONFIG"]) as lines:
            settings.update(line.strip().split("=", 1) for line in lines)
    return settings
