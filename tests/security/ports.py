"""Examines the TLS of each port with openssl s_client, sslscan and testssl.sh."""

import concurrent.futures
import contextlib
import json
import re
import time
import xml.etree.ElementTree

from checks import TIMEOUT, check, execute, install, require, succeed
from nodes import eventually, free_port
from secure import USER, SecureCluster


@contextlib.contextmanager
def node_with_all_ports(binary):
    sqs = f"127.0.0.1:{free_port()}"
    with contextlib.closing(SecureCluster(binary, ["--sqs-listen", sqs])) as cluster:
        http = f"127.0.0.1:{cluster.nodes[1].http}"
        yield cluster, {"Kafka": cluster.bootstrap, "gRPC": cluster.grpc, "HTTP": http, "SQS": sqs}


def bad_certificates(cluster):
    """Returns the file of each bad client certificate, and the node's alert."""
    users, foreign = cluster.certs / "users", cluster.files / "foreign"
    cluster.cert("user", "expired", "--valid-for", "1s")
    cluster.cert("user", "revoked")
    cluster.cert("revoke", users / "revoked/client.crt")
    # The node loads the revocation list together with its new certificate.
    cluster.renew(1)
    succeed(cluster.binary, "cert", "init", foreign, "--node", "node-1")

    def has_expired():
        # A certificate is still valid in its last second.
        verify = ["openssl", "verify", "-attime", str(int(time.time()) - 2), "-CAfile", cluster.certs / "ca.crt"]
        return "has expired" in execute(*verify, users / "expired/client.crt")[1]

    eventually(has_expired, "the certificate does not expire", TIMEOUT)
    return {
        "an expired": (users / "expired/client.pem", "alert certificate expired"),
        "a revoked": (users / "revoked/client.pem", "alert certificate revoked"),
        "a foreign": (foreign / "users/admin/client.pem", "alert unknown ca"),
    }


def certificates(binary):
    with node_with_all_ports(binary) as (cluster, ports):
        bad = bad_certificates(cluster)
        for port, address in ports.items():
            verify = ["-CAfile", cluster.certs / "ca.crt", "-verify_return_error", "-x509_strict"]
            connect = ["openssl", "s_client", "-brief", "-connect", address, *verify]
            with check(f"{port} port: TLS 1.2 and 1.3 work, but only under the node's names"):
                for version in ["-tls1_2", "-tls1_3"]:
                    succeed(*connect, version, "-verify_hostname", "node-1", "-cert", cluster.certs / f"users/{USER}/client.pem")
                status, printed = execute(*connect, "-verify_hostname", "node-2")
                require(status != 0 and "hostname mismatch" in printed, printed)
            for kind, (file, alert) in bad.items():
                with check(f"{port} port: {kind} certificate gets the {alert}"):
                    for version in ["-tls1_2", "-tls1_3"]:
                        # In TLS 1.3, the alert arrives after the client has finished its handshake.
                        _, printed = execute(*connect, version, "-ign_eof", "-cert", file)
                        require(alert in printed, printed)


def require_strong(scan):
    protocols = {it.get("type") + it.get("version") for it in scan.iterfind(".//protocol[@enabled='1']")}
    require(protocols == {"tls1.2", "tls1.3"}, protocols)
    ciphers = [it.get("cipher") for it in scan.iter("cipher")]
    require(ciphers and all(re.match("(TLS_|ECDHE-ECDSA-)(AES.*GCM|CHACHA20)", name) for name in ciphers), ciphers)
    groups = {it.get("name"): int(it.get("bits")) for it in scan.iter("group")}
    require(groups and min(groups.values()) >= 128, groups)
    for flaw in ["heartbleed[@vulnerable='1']", "compression[@supported='1']", "renegotiation[@supported='1'][@secure='0']"]:
        require(scan.find(f".//{flaw}") is None, flaw)


def check_with_sslscan(cluster, port, address):
    with check(f"{port} port: sslscan finds only TLS 1.2 and 1.3, with forward secrecy and AEAD"):
        report = cluster.files / f"{port}.xml"
        succeed("sslscan", "--timeout=20", f"--xml={report}", address)
        require_strong(xml.etree.ElementTree.parse(report))


def sslscan(binary):
    install("sslscan")
    with node_with_all_ports(binary) as (cluster, ports), concurrent.futures.ThreadPoolExecutor() as pool:
        for port, address in ports.items():
            pool.submit(check_with_sslscan, cluster, port, address)


def check_with_testssl(cluster, port, address):
    with check(f"{port} port: testssl.sh finds nothing above LOW, except cert_revocation"):
        report = cluster.files / f"{port}.json"
        options = ["--warnings=off", "--nodns=none", "--add-ca", cluster.certs / "ca.crt", "--jsonfile", report]
        target = ["--ip=127.0.0.1", address.replace("127.0.0.1", "localhost")]
        # These are the sections that rate their findings.
        sections = ["--protocols", "-s", "-f", "--server-preference", "--server-defaults", "--headers", "--vulnerable"]
        _, printed = execute("testssl", *options, *sections, *target, timeout=1800)
        findings = json.loads(report.read_text())
        require(any(it["id"] == "RC4" for it in findings), f"{printed}\nthe scan is incomplete")
        for it in findings:
            if it["severity"] not in ["OK", "INFO"]:
                print(f"        {port} port: {it['severity']} {it['id']}: {it['finding']}", flush=True)
        serious = [it["id"] for it in findings if it["severity"] in ["MEDIUM", "HIGH", "CRITICAL", "FATAL"]]
        # Certificates of `quipu cert` name no CRL or OCSP server, because there is none.
        require(set(serious) <= {"cert_revocation"}, serious)


def testssl(binary):
    install("testssl.sh")
    with node_with_all_ports(binary) as (cluster, ports), concurrent.futures.ThreadPoolExecutor() as pool:
        for port, address in ports.items():
            pool.submit(check_with_testssl, cluster, port, address)
