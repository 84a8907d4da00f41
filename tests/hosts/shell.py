"""Runs commands, also those that the manual shows, and waits for conditions."""

import os
import re
import subprocess
import time
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[2]
STARTED = time.monotonic()
COMMAND_SECONDS = 480


class Failure(Exception):
    pass


def say(text):
    minutes, seconds = divmod(int(time.monotonic() - STARTED), 60)
    print(f"[{minutes}:{seconds:02}] {text}")


def attempt(script, stdin="", through=()):
    """Returns the finished process of a script, with both of its outputs in `stdout`."""
    command = [*through, "bash", "-e", "-o", "pipefail", "-c", script]
    try:
        return subprocess.run(
            command, input=stdin, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=COMMAND_SECONDS
        )
    except subprocess.TimeoutExpired as error:
        raise Failure(f"{script}\nhas not ended: {(error.stdout or b'').decode()}") from None


def sh(script, **options):
    result = attempt(script, **options)
    if result.returncode != 0:
        raise Failure(f"{script}\nhas failed with status {result.returncode}:\n{result.stdout}")
    return result.stdout.strip()


def refused(script, reason):
    result = attempt(script)
    if result.returncode == 0 or reason not in result.stdout:
        raise Failure(f"{script}\nshould fail with {reason!r}, but has status {result.returncode}:\n{result.stdout}")


def until(script, seconds=300, **options):
    """Repeats a script until it succeeds."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        result = attempt(script, **options)
        if result.returncode == 0:
            return result.stdout.strip()
        time.sleep(1)
    return sh(script, **options)


def start(name, command):
    """Starts a program that ends with the namespace of its processes."""
    with open(Path(os.environ["SCRATCH"], f"{name}.log"), "a") as log:
        return subprocess.Popen([str(it) for it in command], stdin=subprocess.DEVNULL, stdout=log, stderr=log)


def from_manual(page, heading, index=0, language="sh", replacing=None):
    """Returns a block of code from a section. Each key of `replacing` must be in it."""
    text = (REPOSITORY / "docs" / page).read_text()
    _, section = re.split(rf"^#+ {re.escape(heading)}\n", text, flags=re.M)
    section = re.split(r"^##+ ", section, flags=re.M)[0]
    block = re.findall(rf"^```{language}\n(.*?)^```", section, flags=re.M | re.S)[index]
    for placeholder, value in (replacing or {}).items():
        assert placeholder in block, f"{page} has no {placeholder} under {heading}"
        block = block.replace(placeholder, str(value))
    return block
