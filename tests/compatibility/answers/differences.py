"""Finds the differences between the answers of two nodes, and checks them against the list."""

import difflib
import json
import re
import tomllib
from pathlib import Path

LIST = Path(__file__).parents[1] / "differences.toml"
WILDCARD = "…"


def show(value):
    return json.dumps(value, ensure_ascii=False)


def compare_sequences(old, new, path):
    """Aligns the elements, so that one more element is one difference."""
    matcher = difflib.SequenceMatcher(None, [*map(show, old)], [*map(show, new)], autojunk=False)
    for _, start, end, new_start, new_end in matcher.get_opcodes():
        before, after = old[start:end], new[new_start:new_end]
        if len(before) == len(after):
            for index, pair in enumerate(zip(before, after, strict=True), start):
                yield from compare(*pair, f"{path}.{index}")
        else:
            yield from (f"{path}: lost {show(it)}" for it in before)
            yield from (f"{path}: gained {show(it)}" for it in after)


def compare(old, new, path=""):
    """Yields each difference other than an added field."""
    # Objects without a common field are shown whole, such as Redis replies of two types.
    if isinstance(old, dict) and isinstance(new, dict) and (not old or old.keys() & new.keys()):
        for name, value in old.items():
            if name in new:
                yield from compare(value, new[name], f"{path}.{name}")
            else:
                yield f"{path}.{name}: lost {show(value)}"
    elif isinstance(old, list) and isinstance(new, list):
        if len(old) == len(new):
            for index, pair in enumerate(zip(old, new, strict=True)):
                yield from compare(*pair, f"{path}.{index}")
        else:
            yield from compare_sequences(old, new, path)
    elif isinstance(old, str) and isinstance(new, str) and "\n" in old + new:
        yield from compare_sequences(old.split("\n"), new.split("\n"), path)
    elif show(old) != show(new):
        yield f"{path}: {show(old)} -> {show(new)}"


def between(part, old, new):
    for request, answer in old.items():
        for difference in compare(answer, new[request]):
            yield f"{part} | {request} | {difference}"


def listed():
    entries = tomllib.loads(LIST.read_text()).get("difference", [])
    for entry in entries:
        assert entry.get("reason") and entry.get("lines"), f"{entry} needs a reason and lines"
    return [line for entry in entries for line in entry["lines"]]


def expect_parts(parts):
    """No part would ever check a line with a misspelled part."""
    for line in listed():
        assert line.split(" | ")[0] in (*parts, WILDCARD), f"this line of {LIST.name} names no part: {line}"


def matches(line, difference):
    return re.fullmatch(".*".join(map(re.escape, line.split(WILDCARD))), difference)


def review(part, found):
    """Returns the differences that the list lacks, and its lines that match none."""
    lines = [it for it in listed() if it.startswith((f"{part} | ", f"{WILDCARD} | "))]
    unlisted = [it for it in found if not any(matches(line, it) for line in lines)]
    stale = [line for line in lines if not any(matches(line, it) for it in found)]
    return [f"not listed: {it}" for it in unlisted] + [f"does not occur: {it}" for it in stale]
