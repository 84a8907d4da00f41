"""Uses boto3 over TLS, with access keys and with a client certificate."""

import contextlib
import json
import os
import subprocess

import boto3
import pytest
from botocore import UNSIGNED
from botocore.config import Config
from botocore.exceptions import ClientError, ConnectionError

from endpoint import TIMEOUT, flags, free_port, running, wait_for


def refusal(action, **params):
    with pytest.raises(ClientError) as raised:
        action(**params)
    return raised.value.response["Error"]["Code"]


def test_users_have_only_their_rights(tmp_path):
    port, grpc, certs = free_port(), f"127.0.0.1:{free_port()}", tmp_path / "certs"
    admin_dir = certs / "users/admin"

    def quipu(*arguments):
        env = {**os.environ, "QUIPU_BROKER": grpc, "QUIPU_CERTS_DIR": str(admin_dir)}
        return subprocess.check_output([os.environ["QUIPU"], *arguments], env=env, timeout=TIMEOUT)

    def connect(scheme="https", key_id="none", secret="none", **config):
        return boto3.client(
            "sqs",
            region_name="us-east-1",
            endpoint_url=f"{scheme}://127.0.0.1:{port}",
            verify=str(certs / "ca.crt"),
            aws_access_key_id=key_id,
            aws_secret_access_key=secret,
            config=Config(retries={"total_max_attempts": 1}, **config),
        )

    def user(name, *rights):
        key = json.loads(quipu("user", "access-key", name, "--json"))
        quipu("acl", "allow", name, *rights)
        return connect(key_id=key["access_key_id"], secret=key["secret_access_key"])

    def is_ready():
        with contextlib.suppress(ClientError, ConnectionError):
            return admin.list_queues()

    quipu("cert", "init", certs, "--node", "localhost")
    admin = connect(signature_version=UNSIGNED, client_cert=str(admin_dir / "client.pem"))
    server = [os.environ["QUIPU"], "server", "--node-id", "1"]
    server += ["--data-dir", tmp_path / "data", "--certs-dir", certs / "nodes/localhost"]
    listeners = ["--grpc-listen", grpc, "--kafka-listen", "127.0.0.1:0", "--http-listen", "127.0.0.1:0"]
    with running([*server, *listeners, *flags(port)]):
        wait_for(is_ready, "the node is ready")
        url = admin.create_queue(QueueName="jobs")["QueueUrl"]
        assert url.startswith("https://")
        sender = user("shop", "--write", "--topic", "jobs")
        receiver = user("worker", "--read", "--topic", "jobs", "--group", "jobs")

        body = "x" * 2**20
        sender.send_message(QueueUrl=sender.get_queue_url(QueueName="jobs")["QueueUrl"], MessageBody=body)
        [message] = receiver.receive_message(QueueUrl=url, WaitTimeSeconds=20)["Messages"]
        assert message["Body"] == body
        receiver.delete_message(QueueUrl=url, ReceiptHandle=message["ReceiptHandle"])

        admin.add_permission(QueueUrl=url, Label="all", AWSAccountIds=["shop"], Actions=["*"])
        assert refusal(sender.receive_message, QueueUrl=url) == "AccessDenied"
        assert refusal(connect(signature_version=UNSIGNED).list_queues) == "MissingAuthenticationToken"
        quipu("user", "access-key", "shop", "--remove")
        assert refusal(sender.list_queues) == "SignatureDoesNotMatch"
        with pytest.raises(ClientError, match="requires TLS"):
            connect("http").list_queues()
