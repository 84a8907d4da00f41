"""Reads the metrics that a node has after the requests of a front."""

import re


def names(front):
    """Returns the type and the names of the labels of each metric."""
    text = front.scrape()
    types = re.findall(r"^# TYPE (\S+) (\S+)", text, re.MULTILINE)
    assert types, text
    found = {name: {"type": kind} for name, kind in types}
    for name, labels in re.findall(r"^(\w+)(\{.*\})? ", text, re.MULTILINE):
        known = found.setdefault(name, {}).setdefault("labels", [])
        known[:] = sorted({*known, *re.findall(r'(\w+)="(?:[^"\\]|\\.)*"', labels)})
    return found
