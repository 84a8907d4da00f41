"""Runs the security tests that franz-go ships."""

import contextlib

from checks import check, require, succeed
from programs import HERE
from secure import PASSWORD, USER, SecureCluster

SUITE_TIMEOUT = 900


def go_test(cluster, test, **variables):
    settings = {"KGO_SEEDS": cluster.bootstrap, "KGO_TEST_RECORDS": "20000", "KGO_LOG_LEVEL": "none", **variables}
    command = ["go", "test", "-v", "-vet=off", "-count=1", f"-run=^{test}$", "github.com/twmb/franz-go/pkg/kgo"]
    printed = succeed(*command, cwd=HERE / "go/franz", env=cluster.login("SSL").environment() | settings, timeout=SUITE_TIMEOUT)
    require(f"--- PASS: {test} " in printed, printed)


def franz_go(binary):
    """TestOAuthAuth is left out: it sends unsigned tokens in plaintext, and Quipu accepts neither."""
    # The SCRAM tests cannot use TLS.
    with contextlib.closing(SecureCluster(binary, ["--tls", "optional"], size=3)) as cluster:
        for test, bits in [("TestSCRAMAuth", 256), ("TestSCRAMAuth", 512), ("TestSCRAMAuthBadCredentials", 256)]:
            with check(f"franz-go {test}, SCRAM-SHA-{bits}"):
                go_test(cluster, test, KGO_TEST_SCRAM_SEEDS=cluster.bootstrap, KGO_TEST_SCRAM=f"{USER}:{PASSWORD}:{bits}")
        with check("franz-go TestGroupETL, SSL"):
            go_test(cluster, "TestGroupETL")
