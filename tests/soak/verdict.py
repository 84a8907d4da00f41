"""Judges a run by its files alone."""

import collections
import json

import levels
from account import Account
from checks import report, summary
from faults import KINDS
from journal import events
from loads import ROUNDS

# Each load must succeed in each of these parts of the run. A load that is stuck loses nothing.
PERIODS = 6


def conclude(text, faults):
    report("FAILED" if faults else "ok", "; ".join([text, *faults]))


def judge_load(account, start, end):
    faults = [
        f"{len(numbers)} {rule}, such as {numbers[:5]}"
        for rule, numbers in account.findings().items()
    ]
    faults += account.wrong[:3]
    activities = {"success": account.successes}
    if account.promise == ROUNDS:
        text = f"{len(account.successes)} rounds"
    else:
        activities["read"] = account.read_times
        unknown = len(account.tried - account.acknowledged.keys() - account.aborted)
        text = f"{len(account.acknowledged)} acknowledged, {unknown} unknown, "
        text += (
            f"{len(account.seen)} read, {len(account.reads) - len(account.seen)} again"
        )
    for name, times in activities.items():
        idle = set(range(PERIODS)) - {
            int(PERIODS * (it - start) / (end - start)) for it in times
        }
        faults += [
            f"no {name} in part {period + 1} of {PERIODS}" for period in sorted(idle)
        ]
    conclude(f"{account.name}: {text}, {len(account.errors)} errors", faults)


def judge_nodes(directory, run):
    counts = collections.Counter(fields[0] for _, fields in run["fault"])
    faults = [fields[0] for _, fields in run["wrong"]] + [
        f"no {kind}" for kind in KINDS if not counts[kind]
    ]
    for log in directory.glob("*/log"):
        faults += [
            line
            for line in log.read_text(errors="replace").splitlines()
            if "panicked" in line
        ][:3]
    conclude(
        f"the nodes survive the faults ({', '.join(f'{kind}: {counts[kind]}' for kind in KINDS)})",
        faults,
    )
    healthy = {fields[0] for _, fields in run["healthy"]}
    for name in ["cluster", "mirror", "bucket"]:
        conclude(
            f"the {name} is healthy at the end",
            [] if name in healthy else [f"see {name}.json"],
        )
    status = (
        json.loads((directory / "bucket.json").read_text())
        if "bucket" in healthy
        else {}
    )
    evicted = sum(it["evicted_records"] for it in status.get("topics", []))
    conclude(
        f"the bucket has restore points and {evicted} evicted records",
        [] if evicted and status["points"] else ["it lacks them"],
    )


def judge(directory):
    """Prints the results, and returns the exit status."""
    run = collections.defaultdict(list)
    for when, kind, fields in events(directory, "run"):
        run[kind].append((when, fields))
    accounts = [
        Account(directory, name)
        for name in json.loads((directory / "plan.json").read_text())["loads"]
    ]
    start = run["start"][0][0]
    end = (
        run["ending"][0][0]
        if run["ending"]
        else (directory / "samples.csv").stat().st_mtime
    )
    levels.judge(directory)
    for account in accounts:
        judge_load(account, start, end)
    judge_nodes(directory, run)
    conclude(
        f"the run has ended after {(end - start) / 60:.0f} minutes",
        [] if run["end"] else ["it is incomplete"],
    )
    return summary()
