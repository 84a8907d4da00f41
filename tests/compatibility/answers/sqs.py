"""SQS. A request is `ACTION FIELDS` in YAML, or `query FORM` for the query protocol.

The field `Queue` stands for the `QueueUrl` of that name.
"""

import json

import yaml

from answers.front import Front, exchange, parsed


class Sqs(Front):
    requests = "sqs"
    random_fields = frozenset({"ReceiptHandle", "TaskHandle"})

    def ask(self, request):
        action, _, text = request.partition(" ")
        if action == "query":
            headers = {"Content-Type": "application/x-www-form-urlencoded"}
        else:
            headers = {"Content-Type": "application/x-amz-json-1.0"}
            headers["X-Amz-Target"] = f"AmazonSQS.{action}"
            fields = yaml.safe_load(text) or {}
            if "Queue" in fields:
                fields["QueueUrl"] = f"http://{self.node.sqs}/123456789012/{fields.pop('Queue')}"
            text = json.dumps(fields)
        response, body = exchange(self.node.sqs, "POST", "/", text, headers)
        answer = {"status": response.status, "body": parsed(body)}
        answer |= {it: response.getheader(it) for it in ("Content-Type", "x-amzn-query-error")}
        return answer, response.status >= 400
