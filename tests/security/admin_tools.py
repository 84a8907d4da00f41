"""Manages a user with kafka-acls and kafka-configs, and checks the effect of each change."""

import contextlib
import subprocess

from checks import check, execute, kafka_jars, require
from logins import properties
from secure import PASSWORD, SecureCluster, output
from tools import Kafka

ACLS = "AclCommand"
CONFIGS = ["kafka.admin.ConfigCommand", "--entity-type", "users", "--entity-name", "ada"]


def tools_for(login, jars):
    return Kafka(jars, login.cluster, ["--command-config", login.cluster.new_file(properties(login.java()))])


def require_refused(done, error):
    require(done.returncode != 0 and error in done.stdout + done.stderr, done.stdout + done.stderr)


def manage_acls(cluster, admin):
    def may_read():
        command = [cluster.binary, "consume", "orders.eu", "--broker", cluster.grpc]
        return execute(*command, env=cluster.login("PLAIN", "ada").environment())[0] == 0

    cluster.new_topic("orders.eu", 1)
    # A reader of an empty topic sends no fetch request.
    produce = [cluster.binary, "produce", "orders.eu", "--broker", cluster.grpc, *cluster.client_flags]
    output(subprocess.run(produce, input="2 apples", capture_output=True, text=True))
    denial = ["--deny-principal", "User:ada", "--deny-host", "127.0.0.1", "--operation", "Read", "--topic", "orders.eu"]
    with check("kafka-acls --add allows a producer and consumer by prefix"):
        require(not may_read(), "the user reads without an ACL")
        resources = ["--topic", "orders.", "--group", "billing", "--resource-pattern-type", "prefixed"]
        admin(ACLS, "--add", "--allow-principal", "User:ada", "--producer", "--consumer", *resources)
        require(may_read(), "the user cannot read")
    with check("kafka-acls --add denies a host"):
        admin(ACLS, "--add", *denial)
        require(not may_read(), "the user still reads")
    with check("kafka-acls --list finds the ACLs that match a topic"):
        shown = admin(ACLS, "--list", "--topic", "orders.eu", "--resource-pattern-type", "match")
        wanted = ["name=*", "name=orders., patternType=PREFIXED", "host=127.0.0.1, operation=READ, permissionType=DENY"]
        require(all(text in shown for text in wanted) and "billing" not in shown, shown)
    with check("kafka-acls --remove lifts the denial"):
        admin(ACLS, "--remove", "--force", *denial)
        require(may_read(), "the user cannot read")


def run(binary):
    jars = kafka_jars()
    with contextlib.closing(SecureCluster(binary)) as cluster:
        admin = tools_for(cluster.login("SSL", "admin"), jars)
        ada = tools_for(cluster.login("SCRAM-SHA-512", "ada"), jars)
        with check("kafka-configs creates and describes a user's password and quotas"):
            admin(*CONFIGS, "--alter", "--add-config", f"SCRAM-SHA-512=[iterations=8192,password={PASSWORD}]")
            admin(*CONFIGS, "--alter", "--add-config", "producer_byte_rate=100000,consumer_byte_rate=200000")
            shown = admin(*CONFIGS, "--describe")
            wanted = ["SCRAM-SHA-512=iterations=8192", "producer_byte_rate=100000", "consumer_byte_rate=200000"]
            require(all(text in shown for text in wanted), shown)
        with check("the new user authenticates, but cannot grant itself rights"):
            done = ada.run(ACLS, "--add", "--allow-principal", "User:ada", "--operation", "All", "--cluster")
            require_refused(done, "ClusterAuthorizationException")
        manage_acls(cluster, admin)
        with check("kafka-configs deletes a quota and the password"):
            admin(*CONFIGS, "--alter", "--delete-config", "producer_byte_rate")
            admin(*CONFIGS, "--alter", "--delete-config", "SCRAM-SHA-512")
            shown = admin(*CONFIGS, "--describe")
            require("consumer_byte_rate" in shown and "producer_byte_rate" not in shown and "iterations" not in shown, shown)
            require_refused(ada.run(ACLS, "--list"), "SaslAuthenticationException")
