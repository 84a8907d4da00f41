"""The steps of `checks.json`, which tests/e2e/tests/compatibility/data.rs performs."""

import base64
import shlex


def lines(values):
    return "".join(f"{value}\n" for value in values)


def words(command):
    """Commands print only the values of records, unless they have a format."""
    prints_records = command.startswith(("consume", "queue receive", "queue claim"))
    is_raw = prints_records and "--format" not in command
    return shlex.split(command) + (["--format", "raw"] if is_raw else [])


def text_step(command, output=None, text=""):
    return {"kind": "text", "arguments": words(command), "input": text, "output": output}


def json_step(command, *output):
    return {"kind": "json", "arguments": words(command), "output": output}


def kafka_step(request, response):
    request, response = (base64.b64encode(it).decode() for it in (request, response))
    return {"kind": "kafka", "request": request, "response": response}


def refused_step(command, error):
    return {"kind": "refused", "arguments": words(command), "error": error}
