"""A client of SQS that asks the nodes in turn, as a load balancer would."""

import http.client
import json
import urllib.error
import urllib.request

from load.client import Client
from node import PATIENCE


class Sqs(Client):
    name = "sqs"
    interruptions = (OSError, http.client.HTTPException)

    def call(self, action, **fields):
        url = f"http://{self.next_node().sqs}/"
        if action != "CreateQueue":
            fields["QueueUrl"] = f"{url}123456789012/{self.name}"
        headers = {"Content-Type": "application/x-amz-json-1.0"}
        headers["X-Amz-Target"] = f"AmazonSQS.{action}"
        request = urllib.request.Request(url, json.dumps(fields).encode(), headers)
        try:
            with urllib.request.urlopen(request, timeout=PATIENCE) as response:
                return json.load(response)
        except urllib.error.HTTPError as error:
            text = f"{action}: {error.code} {error.read().decode()}"
            # SDKs do not repeat a request that the server calls wrong.
            assert error.code >= 500, text
            raise OSError(text) from error

    def create(self):
        self.call("CreateQueue", QueueName=self.name, Attributes={"VisibilityTimeout": "10"})

    def send(self):
        number = self.account.next_number()
        self.call("SendMessage", MessageBody=str(number))
        self.account.acknowledge([number])

    def receive(self):
        response = self.call("ReceiveMessage", MaxNumberOfMessages=10, WaitTimeSeconds=1)
        handles = {it["Body"]: it["ReceiptHandle"] for it in response.get("Messages", [])}
        self.account.read(map(int, handles))
        if handles:
            entries = [{"Id": body, "ReceiptHandle": it} for body, it in handles.items()]
            response = self.call("DeleteMessageBatch", Entries=entries)
            self.account.finish(int(it["Id"]) for it in response["Successful"])
            for failure in response.get("Failed", []):
                assert not failure["SenderFault"], failure
                self.count(f"receive: {failure['Code']}")
