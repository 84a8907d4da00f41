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

    def quipu(*arguments, login=admin_dir, stderr=None):
        env = {**os.environ, "QUIPU_BROKER": grpc, "QUIPU_CERTS_DIR": str(login)}
        return subprocess.check_output([os.environ["QUIPU"], *arguments], env=env, stderr=stderr, timeout=TIMEOUT)

    def check_redrive():
        dead = admin.create_queue(QueueName="dead")["QueueUrl"]
        arn = admin.get_queue_attributes(QueueUrl=dead, AttributeNames=["QueueArn"])["Attributes"]["QueueArn"]
        policy = json.dumps({"deadLetterTargetArn": arn, "maxReceiveCount": 1})
        source = admin.create_queue(QueueName="mails", Attributes={"RedrivePolicy": policy})["QueueUrl"]
        admin.send_message(QueueUrl=source, MessageBody="a")
        [failed] = admin.receive_message(QueueUrl=source, WaitTimeSeconds=20)["Messages"]
        admin.change_message_visibility(QueueUrl=source, ReceiptHandle=failed["ReceiptHandle"], VisibilityTimeout=0)
        admin.receive_message(QueueUrl=source)
        wait_for(lambda: quipu("dlq", "list", "mails", "--json"), "the dead letter")
        quipu("cert", "user", certs, "ops")
        quipu("acl", "allow", "ops", "--all", "--topic", "*", "--group", "mails", "--group", "dead.redrive*")
        with pytest.raises(subprocess.CalledProcessError) as refused:
            quipu("dlq", "redrive", "mails", login=certs / "users/ops", stderr=subprocess.STDOUT)
        assert b"needs Read on the group" in refused.value.output
        quipu("acl", "allow", "ops", "--read", "--group", "dead")
        assert quipu("dlq", "redrive", "mails", login=certs / "users/ops") == b"sent back: 1\n"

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

        check_redrive()
        admin.add_permission(QueueUrl=url, Label="all", AWSAccountIds=["shop"], Actions=["*"])
        assert refusal(sender.receive_message, QueueUrl=url) == "AccessDenied"
        assert refusal(connect(signature_version=UNSIGNED).list_queues) == "MissingAuthenticationToken"
        quipu("user", "access-key", "shop", "--remove")
        assert refusal(sender.list_queues) == "SignatureDoesNotMatch"
        with pytest.raises(ClientError, match="requires TLS"):
            connect("http").list_queues()
