"""Plays a file of requests/ to a front.

Each line is a request in the notation of its front. These prefixes select a front that every file
can use: `quipu ARGUMENTS`, `http METHOD PATH [BODY]`, and `metric NAME` for a metric's type and
labels. A line can end with, in this order:

  ` => NAME=PATH …`  keeps fields of the answer, which later lines use as `${NAME}`
  ` ~~ PATTERN`      repeats the request until its answer, as JSON, matches the regular expression
"""

import json
import re
import time
from dataclasses import dataclass, field
from pathlib import Path

from answers import metrics
from answers.masks import Masks

# Attempts are counted instead of seconds, so that a stalled machine does not use them up.
MAX_ATTEMPTS = 150
ATTEMPT_INTERVAL = 0.2


@dataclass
class Transcript:
    answers: dict = field(default_factory=dict)
    refusals: int = 0
    problems: list = field(default_factory=list)

    def add(self, request, answer):
        name, number = request, 1
        while name in self.answers:
            number += 1
            name = f"{request} #{number}"
        self.answers[name] = answer


def lines(name):
    text = (Path(__file__).parent / "requests" / f"{name}.txt").read_text()
    return [line for line in text.splitlines() if line and not line.startswith("#")]


def look_up(answer, path):
    for step in path.split("."):
        answer = answer[int(step)] if isinstance(answer, list) else answer[step]
    return answer


def ask(front, line, variables):
    """Returns the request of a line, its answer, whether that is a refusal, and any problem."""
    line, _, pattern = line.partition(" ~~ ")
    request, _, captures = line.partition(" => ")
    for _ in range(MAX_ATTEMPTS):
        filled = re.sub(r"\$\{(\w+)\}", lambda it: str(variables.get(it[1], 0)), request)
        answer, is_refused = front.dispatch(filled)
        problem = None
        for name, path in (it.split("=") for it in captures.split()):
            try:
                variables[name] = look_up(answer, path)
            except (LookupError, TypeError):
                problem = f"the answer lacks {path}"
        if re.search(pattern, json.dumps(answer, ensure_ascii=False)):
            return request, answer, is_refused, problem
        time.sleep(ATTEMPT_INTERVAL)
    return request, answer, is_refused, f"no answer matches {pattern}"


def play(front):
    transcript, masks, variables = Transcript(), Masks(front), {}
    for line in lines(front.requests):
        request, answer, is_refused, problem = ask(front, line, variables)
        if problem:
            transcript.problems.append(f"{front.binary}: {request}: {problem}: {answer}")
        transcript.add(request, masks.apply(answer))
        transcript.refusals += is_refused
    transcript.add("metrics", metrics.names(front))
    return transcript
