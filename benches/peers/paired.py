"""The statistics of `compare`."""

import random
import statistics

# An amount and the work that it was for, such as seconds and batches. A latency has no work.
Sample = tuple[float, float | None]
RESAMPLES = 1000


def value(samples: list[Sample]) -> float:
    """Divides the sums, because a median would miss rare work such as checkpoints."""
    amounts, work = [it[0] for it in samples], sum(it[1] or 0 for it in samples)
    return sum(amounts) / work if work else statistics.median(amounts)


def ratio(pairs: list[tuple[Sample, Sample]]) -> float:
    if pairs[0][0][1] is None:
        return statistics.median(new[0] / old[0] for old, new in pairs)
    return value([new for _, new in pairs]) / value([old for old, _ in pairs])


def comparison(old: list[Sample], new: list[Sample]) -> str:
    """Returns the ratio with its 95 % interval. The bootstrap draws whole rounds, so a drift cancels."""
    if not old or len(old) != len(new) or not all(amount for amount, _ in old):
        return "missing"
    pairs, draw = list(zip(old, new, strict=True)), random.Random(0).choices
    low, *_, high = statistics.quantiles((ratio(draw(pairs, k=len(pairs))) for _ in range(RESAMPLES)), n=40)
    return f"{ratio(pairs):.3f}" + (f" ({low:.3f} to {high:.3f})" if len(pairs) > 1 else "")
