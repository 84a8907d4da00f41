"""Starts nodes with an SQS endpoint, and configures their clients."""

import contextlib
import os
import pathlib
import signal
import subprocess
import sys
import tempfile

sys.path.append(str(pathlib.Path(__file__).resolve().parent.parent / "interop"))
from nodes import Cluster, Node, eventually, free_port

KEY_ID, SECRET = "tester", "a/secret+key"
ACCESS_KEY = {"QUIPU_SQS_ACCESS_KEY": f"{KEY_ID}:{SECRET}"}
TIMEOUT = 120


def wait_for(condition, what):
    return eventually(condition, what, TIMEOUT)


def environment(port):
    """Returns the environment of a client, without the user's own AWS settings."""
    return {
        **{name: value for name, value in os.environ.items() if not name.startswith("AWS_")},
        "AWS_ENDPOINT_URL": f"http://127.0.0.1:{port}",
        "AWS_ACCESS_KEY_ID": KEY_ID,
        "AWS_SECRET_ACCESS_KEY": SECRET,
        "AWS_DEFAULT_REGION": "us-east-1",
    }


def flags(port):
    return ("--sqs-listen", f"127.0.0.1:{port}")


@contextlib.contextmanager
def single_node(*options, checks_signatures=True):
    """Runs a node, and yields the environment of its clients."""
    port = free_port()
    with tempfile.TemporaryDirectory(prefix="quipu-sqs-") as data:
        node = Node(os.environ["QUIPU"], data, arguments=("dev", *flags(port), *options))
        node.variables = ACCESS_KEY if checks_signatures else {}
        node.spawn()
        with contextlib.closing(node):
            node.wait()
            yield {**environment(port), "QUIPU_BROKER": node.grpc}


@contextlib.contextmanager
def three_nodes():
    """Runs a cluster, and yields it with the environment of each node's clients."""
    ports = {number: free_port() for number in (1, 2, 3)}
    cluster = Cluster(os.environ["QUIPU"], flags=lambda number: flags(ports[number]), variables=ACCESS_KEY)
    with contextlib.closing(cluster):
        yield cluster, {number: environment(port) for number, port in ports.items()}


@contextlib.contextmanager
def running(command, **options):
    """Runs a command in the background, and finally kills it with its children."""
    with subprocess.Popen(command, start_new_session=True, **options) as process:
        try:
            yield process
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def client(env=os.environ, key_id=KEY_ID, secret=SECRET, **config):
    # The runner imports this module before it has installed botocore.
    import botocore.config
    import botocore.session

    return botocore.session.get_session().create_client(
        "sqs",
        region_name="us-east-1",
        endpoint_url=env["AWS_ENDPOINT_URL"],
        aws_access_key_id=key_id,
        aws_secret_access_key=secret,
        config=botocore.config.Config(**config),
    )
