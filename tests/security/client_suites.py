"""Runs the security tests that librdkafka and franz-go ship."""

import concurrent.futures
import contextlib
import os
import re

from checks import check, client, install, kafka_jars, require, skip, succeed
from issuer import openssl
from logins import properties
from programs import CACHE, HERE
from secure import PASSWORD, USER, SecureCluster, output
from sessions import Relay

# This crate contains the sources of librdkafka 2.16.0.
RDKAFKA_SYS = "4.11.1"
SUITE_TIMEOUT = 900
# The number of a test, a text that selects its subtests, and the mechanism.
LIBRDKAFKA_TESTS = [
    ("0142", "do_test_consumer", "SCRAM-SHA-256"),
    ("0142", "do_test_share_consumer", "OAUTHBEARER"),
    ("0142", "do_test_producer", "PLAIN"),
    ("0142", "do_test_txn_producer", "SCRAM-SHA-256"),
    ("0142", "do_test_oauthbearer", "OAUTHBEARER"),
    ("0142", "do_test_share_oauthbearer", "OAUTHBEARER"),
    ("0142", "reauth_failure", "SCRAM-SHA-512"),
    ("0081", "Acls", "SSL"),
    ("0081", "UserScramCredentials", "SSL"),
    ("0097", "", "PLAIN"),
    ("0109", "", "SSL"),
    ("0115", "", "SSL"),
    ("0119", "", "SSL"),
    ("0126", "configuration: client_credentials", "OAUTHBEARER"),
    ("0126", "failing with", "OAUTHBEARER"),
    ("0133", "", "SSL"),
    ("0135", "", "SCRAM-SHA-256"),
]
LIBRDKAFKA_SKIPPED = {
    "0081, authorized operations": "they expect allow.everyone.if.no.acl.found, which Quipu does not have",
    "0097 without SASL": "it expects a port that demands a certificate in the handshake",
    "0126, other ways to get a token": "they test the client and the identity provider",
}


def enable_acl_tests(tests):
    """Three tests skip their ACLs on a secure cluster, because they cannot give credentials to
    kafka-acls.sh. Here, that script has its own."""
    for number in ["0109", "0115", "0119"]:
        (test,) = tests.glob(f"{number}-*.cpp")
        test.write_text(test.read_text().replace("test_needs_auth()", "false"))


def build_librdkafka():
    """Returns the test runner and its working directory."""
    project = CACHE / f"rdkafka-sys-{RDKAFKA_SYS}"
    sources, runner = project / "vendor/rdkafka-sys/librdkafka", project / "build/tests/test-runner"
    if not runner.exists():
        install("cmake", "make", "g++", "libssl-dev", "libsasl2-dev", "libcurl4-openssl-dev", "zlib1g-dev")
        (project / "src").mkdir(parents=True, exist_ok=True)
        (project / "src/lib.rs").touch()
        manifest = f'[workspace]\n[package]\nname = "sources"\n[dependencies]\nrdkafka-sys = "={RDKAFKA_SYS}"\n'
        (project / "Cargo.toml").write_text(manifest)
        succeed("cargo", "vendor", cwd=project, timeout=None)
        enable_acl_tests(sources / "tests")
        succeed("cmake", "-S", sources, "-B", "build", "-DRDKAFKA_BUILD_EXAMPLES=OFF", cwd=project, timeout=None)
        succeed("cmake", "--build", "build", "-j2", "--target", "test-runner", cwd=project, timeout=None)
    return runner, sources / "tests"


def key_formats(login):
    """Returns the variables with which test 0097 finds the user's files in each format."""
    crt, key = login.certs / "client.crt", login.certs / "client.key"
    conversions = {
        "SSL_pub_der": ["x509", "-in", crt, "-outform", "DER"],
        "SSL_priv_der": ["pkey", "-in", key, "-outform", "DER"],
        "SSL_ca_der": ["x509", "-in", login.ca, "-outform", "DER"],
        "SSL_pkcs": ["pkcs12", "-export", "-in", crt, "-inkey", key, "-certfile", login.ca, "-passout", f"pass:{PASSWORD}"],
    }
    for name, arguments in conversions.items():
        (login.certs / name).write_bytes(openssl(*arguments))
    converted = {name: login.certs / name for name in conversions}
    return converted | {"SSL_pub_pem": crt, "SSL_priv_pem": key, "SSL_all_cas_pem": login.ca, "SSL_password": PASSWORD}


def kafka_installation(cluster, jars):
    """Returns a directory with bin/kafka-acls.sh, which acts as the administrator."""
    config = cluster.new_file(properties(cluster.login("SSL", "admin").java()))
    script = cluster.files / "bin/kafka-acls.sh"
    script.parent.mkdir()
    java = f"java -XX:TieredStopAtLevel=1 -cp '{jars}/*' org.apache.kafka.tools.AclCommand"
    script.write_text(f'#!/bin/sh\nexec {java} --command-config {config} "$@"\n')
    script.chmod(0o700)
    return cluster.files


def librdkafka_environment(cluster, test, mechanism, jars):
    settings = {"bootstrap.servers": cluster.bootstrap, "test.timeout.multiplier": 5}
    variables = {"TESTS": test, "TEST_KAFKA_VERSION": "4.3.0", "CI": "true", "KAFKA_PATH": kafka_installation(cluster, jars)}
    for name, kind in {"VALID": "valid", "INVALID": "malformed", "EXPIRED_TOKEN": "expired"}.items():
        variables[f"{name}_OIDC_URL"] = f"{cluster.issuer.url}/{kind}"
    if test == "0097":
        # librdkafka reports another error if the node answers before its first SSL_connect returns.
        relay = Relay(delay=0.2)
        relay.forward_to(cluster.bootstrap.split(",")[0])
        settings["bootstrap.servers"] = relay.address
        settings |= cluster.login("SSL").librdkafka() | {"ssl.key.password": PASSWORD}
        variables |= key_formats(cluster.login("SSL"))
    settings |= cluster.login(mechanism).librdkafka()
    return {**os.environ, **variables, "RDKAFKA_TEST_CONF": cluster.new_file(properties(settings))}


def librdkafka(binary):
    (runner, directory), jars = build_librdkafka(), kafka_jars()

    def try_test(test, subtests, mechanism):
        name = f"librdkafka {test}, {subtests or 'all'}, {mechanism}"
        with check(name), contextlib.closing(SecureCluster(binary, size=3)) as cluster:
            output(cluster.quipu("acl", "allow", USER, "--all", "--cluster"))
            if test == "0081":
                # This test counts the ACLs that match its topics.
                output(cluster.quipu("acl", "remove", USER, "--all", "--topic", "*"))
            environment = librdkafka_environment(cluster, test, mechanism, jars) | {"SUBTESTS": subtests}
            printed = succeed(runner, cwd=directory, env=environment, timeout=SUITE_TIMEOUT)
            require(re.search(rf" {test}_\w+ +\| +PASSED", printed), printed)
            require(not subtests or ": PASS" in printed, f"{printed}\nno subtest has run")
            skipped = re.findall(r".*(?:SKIP:|SKIPPING|Skipping unauthorized).*", printed)
            require(not skipped, skipped)

    # The tests mostly wait, but they have fixed time limits and need an otherwise idle machine.
    with concurrent.futures.ThreadPoolExecutor(3) as pool:
        for test in LIBRDKAFKA_TESTS:
            pool.submit(try_test, *test)
    for what, why in LIBRDKAFKA_SKIPPED.items():
        skip(f"librdkafka {what}", why)


def go_test(cluster, test, **variables):
    settings = {"KGO_SEEDS": cluster.bootstrap, "KGO_TEST_RECORDS": "20000", "KGO_LOG_LEVEL": "none", **variables}
    command = ["go", "test", "-v", "-vet=off", "-count=1", f"-run=^{test}$", "github.com/twmb/franz-go/pkg/kgo"]
    printed = succeed(*command, cwd=HERE / "go/franz", env=cluster.login("SSL").environment() | settings, timeout=SUITE_TIMEOUT)
    require(f"--- PASS: {test} " in printed, printed)


def franz_go(binary):
    if not client("franz-go"):
        return
    # The SCRAM tests cannot use TLS.
    with contextlib.closing(SecureCluster(binary, ["--tls", "optional"], size=3)) as cluster:
        for test, bits in [("TestSCRAMAuth", 256), ("TestSCRAMAuth", 512), ("TestSCRAMAuthBadCredentials", 256)]:
            with check(f"franz-go {test}, SCRAM-SHA-{bits}"):
                go_test(cluster, test, KGO_TEST_SCRAM_SEEDS=cluster.bootstrap, KGO_TEST_SCRAM=f"{USER}:{PASSWORD}:{bits}")
        with check("franz-go TestGroupETL, SSL"):
            go_test(cluster, "TestGroupETL")
    skip("franz-go TestOAuthAuth", "it sends unsigned tokens in plaintext, and Quipu accepts neither")
