"""Reads the commands that transactions.py describes."""

import os
import sys

NAME, TIMEOUT_MS = os.environ["NAME"], int(os.environ["TIMEOUT_MS"])


def serve(**commands):
    """Calls the function of each command. That of `poll` returns the values as bytes."""
    for line in sys.stdin:
        command, *arguments = line.split()
        try:
            result = commands[command](*arguments)
            values = result if command == "poll" else []
            print("ok", *(value.decode() for value in values), flush=True)
        except Exception as error:  # noqa: BLE001: the scenario judges the error
            print("error", *repr(error).split(), flush=True)
