"""Keeps the events of a run in files, so that it can be judged again.

A line has the time, the kind of the event and its fields, separated by tabs:

  try FIRST COUNT      a write of these records begins
  ack NUMBER [PLACE]   the record is acknowledged
  abort NUMBER         the record must never be read
  read NUMBER [PLACE]  a reader has the record. A place is a partition and an offset
  round                a round without records has succeeded
  wrong TEXT           a reply breaks a promise
  error TEXT           a call has failed, which the faults can explain
"""

import os
import time


class Journal:
    def __init__(self, directory, name):
        (directory / "journals").mkdir(exist_ok=True)
        self.file = os.open(
            directory / "journals" / name, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644
        )

    def note(self, kind, *fields):
        # A single unbuffered write keeps the lines of threads apart, and survives a kill.
        words = [
            f"{time.time():.2f}",
            kind,
            *(" ".join(str(it).split())[:400] for it in fields),
        ]
        os.write(self.file, ("\t".join(words) + "\n").encode(errors="replace"))


def events(directory, name):
    """Yields the time, the kind and the fields of each complete line."""
    path = directory / "journals" / name
    for line in path.read_text().split("\n")[:-1] if path.exists() else []:
        when, kind, *fields = line.split("\t")
        yield float(when), kind, fields
