"""Chooses the rates, and judges the steps. It does no I/O."""

from collections.abc import Callable
from typing import Any

# The planned `rate`, the figures of the light client, and the shares of the client's resources.
Step = dict[str, Any]
# The bisection ends when the bad rate is at most this share above the good one.
PRECISION = 0.05
# A cluster keeps up if it acknowledges this share of the planned rate.
KEPT_UP = 0.95
# A resource of the client is exhausted from this share on.
EXHAUSTED = 0.85
# The requests in flight on a connection of an idempotent producer.
MAX_IN_FLIGHT = 5


def search(holds: Callable[[int], bool], start: int, lowest: int, highest: int | None) -> None:
    """Doubles the rate until it fails, or halves it until it holds. Then it bisects."""
    good, bad, rate = 0, 0, start
    while True:
        good, bad = (rate, bad) if holds(rate) else (good, rate)
        if not bad:
            rate = min(2 * good, highest or 2 * good)
        elif not good:
            rate = max(bad // 2, lowest)
        elif bad > good * (1 + PRECISION):
            rate = (good + bad) // 2
        if rate in (good, bad):
            return


def failure(step: Step, limit_ms: float) -> str:
    """Returns why a step has failed, or nothing."""
    if step["error"]:
        return f"error: {step['error']}"
    if step["records/s"] < KEPT_UP * step["rate"]:
        return "fell behind"
    return "p99 above the limit" if step["p99 ms"] > limit_ms else ""


def in_flight(step: Step, steps: list[Step], batch: int) -> float:
    """Returns the requests that each connection must have in flight, even at the best latency."""
    best_ms = min((it["p50 ms"] for it in steps if not it["failure"]), default=0)
    return float(step["rate"] / batch * best_ms / 1e3 / step["connections"])


def client_limit(step: Step, limit_ms: float, requests_in_flight: float) -> str:
    """Returns the part of the client that can explain a failed step, or nothing."""
    if step["error"]:
        return ""
    if (step["link share"] or 0) >= EXHAUSTED:
        return "the client's link was full"
    if step["client share"] >= EXHAUSTED:
        return "the client used all its processor time"
    if step["machine share"] >= EXHAUSTED:
        return "the processors of the client's machine were busy"
    if step["client delay ms"] >= limit_ms / 2:
        return "the client itself sent late"
    if requests_in_flight >= EXHAUSTED * MAX_IN_FLIGHT:
        return "the producers could not have enough requests in flight"
    return ""


def conclude(
    steps: list[Step], offsets: dict[str, int], limit_ms: float, batch: int
) -> dict[str, Any]:
    """Returns the highest good rate, what has limited it, and a text that says so."""
    if not 0 <= offsets["stored"] - offsets["acknowledged"] <= offsets["in doubt"]:
        text = "Invalid: the end offsets differ from the acknowledged records."
        return {"rate": 0, "limited by": None, "text": text}
    good = max((it["rate"] for it in steps if not it["failure"]), default=0)
    bad = min((it for it in steps if it["failure"]), key=lambda it: it["rate"], default=None)
    goal = f"with a p99 of at most {limit_ms:g} ms"
    if not bad:
        text = f"At least {good:,} records/s {goal}. No step failed up to --max-rate."
        return {"rate": good, "limited by": "--max-rate", "text": text}
    requests = in_flight(bad, steps, batch)
    cause = client_limit(bad, limit_ms, requests)
    found = f"{'At least ' if cause else ''}{good:,} records/s" if good else "No rate held"
    text = f"{found} {goal}. {bad['rate']:,} records/s failed ({bad['failure']})."
    if cause:
        text += f" This is not a measured limit of the cluster: {cause}."
    elif not bad["error"]:
        if bad["link share"] is None:
            text += f" The client sent {bad['Mbit/s']:,.0f} Mbit/s on a link of unknown speed."
        if requests >= EXHAUSTED:
            text += " Each connection was always in use, so more producers may reach more."
    return {"rate": good, "limited by": "client" if cause else "cluster", "text": text}
