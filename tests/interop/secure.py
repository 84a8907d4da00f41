"""Runs clusters that encrypt, authenticate and authorize."""

import concurrent.futures
import pathlib
import secrets
import shutil
import signal
import ssl
import subprocess
import tempfile
import threading

from issuer import Issuer
from logins import Login
from nodes import START_TIMEOUT, Cluster, eventually

USER = "app"
PASSWORD = secrets.token_hex(20)
SESSION_SECONDS = 60
RENEWAL_INTERVAL = 10


def output(done):
    """Returns the output of a finished process. Raises an error if it has failed."""
    if done.returncode != 0:
        raise AssertionError(f"{done.args} ended with {done.returncode}: {done.stderr[-2000:]}")
    return done.stdout


class SecureCluster(Cluster):
    """A cluster with its own CA and identity provider. USER has all rights on topics, groups and
    transactional ids, and none on the cluster. The methods act as the administrator."""

    def __init__(self, binary, flags=(), size=1):
        self.binary, self.files = binary, pathlib.Path(tempfile.mkdtemp(prefix="quipu-secure-"))
        self.certs = self.files / "certs"
        self.cert("init", "--node=issuer", *(f"--node=node-{number}" for number in range(1, size + 1)))
        self.issuer = Issuer(self.certs / "nodes/issuer")
        self.tls = ssl.create_default_context(cafile=self.certs / "ca.crt")
        self.client_flags = ["--certs-dir", self.certs / "users/admin"]
        flags = [*flags, *self.issuer.flags, "--max-session", f"{SESSION_SECONDS}s"]
        super().__init__(binary, lambda number: [*flags, "--certs-dir", self.certs / f"nodes/node-{number}"], size)
        self.new_user(USER, "--all --topic *", "--all --group *", "--all --transactional-id *")

    def cert(self, action, *arguments):
        output(subprocess.run([self.binary, "cert", action, self.certs, *arguments], capture_output=True, text=True))

    def new_file(self, text):
        """Returns the path of a private file that lasts as long as the cluster."""
        with tempfile.NamedTemporaryFile("w", dir=self.files, delete=False) as file:
            file.write(text)
        return file.name

    def new_user(self, name, *rights):
        """Creates a user with a certificate and PASSWORD. Rights are flags of `quipu acl allow`."""
        self.cert("user", name)
        output(self.quipu("user", "create", name, "--new-password-file", self.new_file(PASSWORD)))
        for right in rights:
            output(self.quipu("acl", "allow", name, *right.split()))

    def login(self, mechanism, user=USER, password=PASSWORD, token="valid"):
        return Login(self, mechanism, user, password, token)

    def renew(self, number):
        """Replaces the certificate of a running node, and waits until the node presents it."""
        node, file = self.nodes[number], self.certs / f"nodes/node-{number}/node.crt"
        old = file.read_text()
        self.cert("node", f"node-{number}")
        node.process.send_signal(signal.SIGHUP)

        def is_renewed():
            presented = ssl.get_server_certificate(tuple(node.bootstrap.split(":")))
            return presented in file.read_text() and presented not in old

        eventually(is_renewed, f"node {number} does not present its new certificate", START_TIMEOUT)

    def close(self):
        super().close()
        self.issuer.close()
        shutil.rmtree(self.files)


class RenewingCluster(SecureCluster):
    """A secure cluster whose nodes keep getting new certificates. If that fails, `close` raises the
    error."""

    def __init__(self, binary, flags=(), size=1):
        super().__init__(binary, flags, size)
        # No node is killed or started during a renewal.
        self.lock, self.ends = threading.Lock(), threading.Event()
        self.renewals = concurrent.futures.ThreadPoolExecutor().submit(self.keep_renewing)

    def keep_renewing(self):
        while not self.ends.wait(RENEWAL_INTERVAL):
            for number, node in self.nodes.items():
                with self.lock:
                    if node.process.poll() is None:
                        self.renew(number)

    def kill(self, number):
        with self.lock:
            super().kill(number)

    def restart_node(self, number):
        with self.lock:
            super().restart_node(number)

    def close(self):
        self.ends.set()
        try:
            self.renewals.result()
        finally:
            super().close()
