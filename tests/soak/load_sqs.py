"""Uses the JSON protocol of SQS directly, because an SDK costs more than the nodes do."""

from web import Refusal, Web


def call(web, action, queue=None, **fields):
    if queue:
        fields["QueueUrl"] = (
            f"http://127.0.0.1:{web.connection.port}/123456789012/{queue}"
        )
    headers = {
        "Content-Type": "application/x-amz-json-1.0",
        "X-Amz-Target": f"AmazonSQS.{action}",
    }
    return web.call("POST", "/", fields, headers)


def messages(web, queue):
    return call(
        web, "ReceiveMessage", queue, MaxNumberOfMessages=10, WaitTimeSeconds=20
    ).get("Messages", [])


def send(worker):
    with Web(worker.port("sqs")) as web:
        for _ in worker.ticks(2):
            entries = [
                {"Id": str(it), "MessageBody": worker.value(it)}
                for it in worker.take(10)
            ]
            reply = call(web, "SendMessageBatch", worker.name, Entries=entries)
            worker.acknowledged(it["Id"] for it in reply.get("Successful", []))
            if reply.get("Failed"):
                raise Refusal(reply["Failed"])


def receive(worker):
    with Web(worker.port("sqs")) as web:
        while True:
            entries = []
            for index, message in enumerate(messages(web, worker.name)):
                worker.read(message["Body"])
                entries.append(
                    {"Id": str(index), "ReceiptHandle": message["ReceiptHandle"]}
                )
            if entries:
                call(web, "DeleteMessageBatch", worker.name, Entries=entries)


def churn(worker):
    """Deletes each queue while its message is locked."""

    def remove(name):
        try:
            call(web, "DeleteQueue", name)
        except Refusal as error:
            if "QueueDoesNotExist" not in str(error):
                raise

    for _ in worker.ticks(20):
        with Web(worker.port("sqs")) as web, worker.round(remove) as name:
            call(web, "CreateQueue", QueueName=name)
            call(web, "SendMessage", name, MessageBody=name)
            bodies = [it["Body"] for it in messages(web, name)]
            if not bodies:
                raise TimeoutError(f"no message in {name}")
            worker.expect(bodies == [name], f"{name} has {bodies}")
