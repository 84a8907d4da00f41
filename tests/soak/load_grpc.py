"""Uses gRPC through the command line."""

import subprocess

TIMEOUT = 300


def command(worker, *arguments):
    return [worker.plan["binary"], *arguments, "--broker", worker.addresses("grpc")]


def quipu(worker, *arguments, lines="", allowed=None):
    done = subprocess.run(
        command(worker, *arguments),
        input=lines,
        capture_output=True,
        text=True,
        timeout=TIMEOUT,
    )
    if done.returncode and not (allowed and allowed in done.stderr):
        raise RuntimeError(f"{arguments[:2]}: {done.stderr}")
    return done.stdout


def produce(worker):
    # Only the exit status acknowledges records, so each batch has its own process.
    for _ in worker.ticks(4):
        numbers = worker.take(20)
        quipu(
            worker,
            "produce",
            worker.name,
            lines="".join(f"{worker.value(it)}\n" for it in numbers),
        )
        worker.acknowledged(numbers)


def consume(worker):
    words = command(worker, "consume", worker.name, "--group", worker.name, "--follow")
    with subprocess.Popen(
        words, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True
    ) as process:
        try:
            for line in process.stdout:
                partition, offset, *_, value = line.rstrip("\n").split("\t")
                worker.read(value, partition, offset)
        finally:
            process.kill()
    raise RuntimeError(f"the consumer has ended with {process.returncode}")


def churn(worker):
    """Creates a queue, passes a message through it, and deletes it."""

    def remove(name):
        quipu(worker, "topic", "delete", name, "--yes", allowed="does not exist")
        quipu(worker, "group", "delete", name, "--yes", allowed="does not exist")

    for _ in worker.ticks(20):
        with worker.round(remove) as name:
            quipu(worker, "queue", "create", name)
            quipu(worker, "queue", "send", name, lines=f"{name}\n")
            received = quipu(
                worker,
                "queue",
                "receive",
                name,
                "--count",
                "1",
                "--wait",
                "60s",
                "--format",
                "raw",
            )
            if not received:
                raise TimeoutError(f"no message in {name}")
            worker.expect(received.strip() == name, f"{name} has {received}")
