"""Checks that each client works with each mechanism, and that it names the cause of a refusal."""

import contextlib
import subprocess

from checks import JAVA, TIMEOUT, check, client, require, succeed
from logins import MECHANISMS
from secure import SecureCluster

# The errors for wrong credentials, a forbidden topic and a forbidden group.
ERRORS = {
    JAVA: ("SaslAuthenticationException", "TopicAuthorizationException", "GroupAuthorizationException"),
    "kafka-python": ("SaslAuthenticationFailedError", "TopicAuthorizationFailedError", "GroupAuthorizationFailedError"),
    "confluent-kafka": ("code=_AUTHENTICATION", "TOPIC_AUTHORIZATION_FAILED", "GROUP_AUTHORIZATION_FAILED"),
    "franz-go": ("SASL_AUTHENTICATION_FAILED", "TOPIC_AUTHORIZATION_FAILED", "GROUP_AUTHORIZATION_FAILED"),
}


def require_report(command, environment, error):
    """Runs a client until it prints the error, because some clients then keep trying."""
    command, printed = ["timeout", "--signal=KILL", str(TIMEOUT), *command], ""
    with subprocess.Popen(command, env=environment, stdin=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True) as process:
        while error not in printed and (line := process.stderr.readline()):
            printed += line
        process.terminate()
    require(error in printed, f"{printed}\nthe client ended with {process.returncode}")


def try_client(cluster, name, command, user):
    cluster.new_user(user, "--read --write --topic orders", f"--read --group {user}-*")
    for mechanism in MECHANISMS:
        with check(f"{name}, {mechanism}: writes and reads with the fewest rights"):
            succeed(*command, "once", f"{user}-{mechanism}", "orders", env=cluster.login(mechanism, user).environment())

    def refused(what, error, login, group=f"{user}-refused", topic="orders"):
        with check(f"{name}, {login.mechanism}: {what} is reported as {error}"):
            require_report([*command, "once", group, topic], login.environment(), error)

    credentials_error, topic_error, group_error = ERRORS[name]
    refused("a wrong password", credentials_error, cluster.login("SCRAM-SHA-512", user, password="wrong"))
    refused("a forged token", credentials_error, cluster.login("OAUTHBEARER", user, token="forged"))
    refused("a forbidden topic", topic_error, cluster.login("SSL", user), topic="salaries")
    refused("a forbidden group", group_error, cluster.login("SSL", user), group="payroll")


def run(binary):
    with contextlib.closing(SecureCluster(binary)) as cluster:
        cluster.new_topic("orders", 1)
        cluster.new_topic("salaries", 1)
        for number, name in enumerate(ERRORS):
            try_client(cluster, name, client(name), f"user{number}")
        with check("the forbidden topic is still empty"):
            require(not cluster.records("salaries"), "it has records")
