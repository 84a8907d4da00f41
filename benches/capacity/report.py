"""Turns results into Markdown and SVG."""

import html
import math
import re
import textwrap
from typing import Any

from machine import formatted
from search import Step

Result = dict[str, Any]
WIDTH, LEFT, RIGHT, TOP, BOTTOM, LINE, COLUMNS = 1000, 70, 950, 50, 400, 18, 120
UNKNOWN_SYNCS = "unknown whether it syncs, because its settings are not readable"
COLORS = ["#1b7f79", "#c8553d", "#4b5fa8", "#8a6d1b"]


def plain(text: str) -> str:
    """Returns one line without control characters, which XML forbids."""
    return " ".join("".join(it if it.isprintable() else " " for it in text).split())


def markdown_text(text: str) -> str:
    return re.sub(r"[\\`*_\[\]<>|&~#$@]|:(?=//)|(?<=www)\.", r"\\\g<0>", plain(text))


def facts(result: Result) -> dict[str, str]:
    load, cluster, client = result["load"], result["cluster"], result["client"]
    flush, check = cluster["flush.messages"], result["offsets"]
    syncs = "syncs each write" if flush == "1" else "does not sync each write"
    racks = sorted({it["rack"] for it in cluster["brokers"] if it["rack"]})
    speed = f"{client['link Mbit/s']:,g} Mbit/s" if client["link Mbit/s"] else "unknown speed"
    doubt = f", {check['in doubt']:,} in doubt after errors" if check["in doubt"] else ""
    return {
        "Result": result["conclusion"]["text"],
        "Brokers": f"{len(cluster['brokers'])}{' in ' * bool(racks)}{', '.join(racks)}; "
        f"{cluster['hardware']}",
        "Topic": f"{load['partitions']} partitions × {load['replicas']}; "
        + (f"{syncs} (flush.messages={flush})" if flush else UNKNOWN_SYNCS)
        + "".join(f"; {it}" for it in load["config"]),
        "Client": f"{client['hardware']}; link {client['interface']}, {speed}",
        "Load": f"{load['producers']} producers, batches of {load['batch']} × {load['size']:,} B, "
        f"acks=all, {load['security']}; steps of {load['seconds']:g} s after a warm-up of "
        f"{load['warm_up']:g} s; {result['date']}",
        "End offsets": f"{check['stored']:,} stored, {check['acknowledged']:,} acknowledged{doubt}",
    }


def cells(step: Step, size: int) -> dict[str, str]:
    def share(name: str) -> str:
        return "unknown" if step[name] is None else f"{step[name]:.0%}"

    return {
        "planned records/s": f"{step['rate']:,}",
        "acknowledged records/s": f"{step['records/s']:,.0f}",
        "MB/s": formatted(step["records/s"] * size / 1e6),
        **{it: formatted(step[it]) for it in ["p50 ms", "p99 ms", "max ms", "client delay ms"]},
        "client's processor": share("client share"),
        "client's machine": share("machine share"),
        "client's link": share("link share"),
        "outcome": step["failure"] or "held",
    }


def by_rate(result: Result) -> list[Step]:
    return sorted(result["steps"], key=lambda it: it["rate"])


def markdown(result: Result) -> str:
    rows = [cells(it, result["load"]["size"]) for it in by_rate(result)]
    return "\n".join([
        f"# Capacity of {markdown_text(result['name'])}", "",
        *(f"- **{name}:** {markdown_text(it)}" for name, it in facts(result).items()), "",
        f"| {' | '.join(rows[0])} |", f"|{'--:|' * (len(rows[0]) - 1)}---|",
        *(f"| {' | '.join(map(markdown_text, it.values()))} |" for it in rows), "",
    ])  # fmt: skip


def text(x: float, y: float, content: str, anchor: str = "start", style: str = "") -> str:
    place = f'x="{x:.0f}" y="{y:.0f}" text-anchor="{anchor}"'
    return f"<text {place} {style}>{html.escape(plain(content))}</text>"


class Axes:
    """The rate is linear, and the latency is logarithmic."""

    def __init__(self, rates: list[float], latencies: list[float]) -> None:
        power = 10 ** math.floor(math.log10(max(rates) / 8))
        self.tick: float = next(it * power for it in (1, 2, 5, 10) if max(rates) <= 8 * it * power)
        self.ticks: int = math.floor(max(rates) / self.tick) + 1
        self.low: int = math.floor(math.log10(min(latencies)))
        self.high: int = math.floor(math.log10(max(latencies))) + 1

    def x(self, rate: float) -> float:
        return LEFT + (RIGHT - LEFT) * rate / (self.tick * self.ticks)

    def y(self, ms: float) -> float:
        return BOTTOM - (BOTTOM - TOP) * (math.log10(ms) - self.low) / (self.high - self.low)

    def grid(self) -> list[str]:
        parts = [text(12, TOP - 14, "p99 ms"), text(RIGHT, BOTTOM + 38, "planned records/s", "end")]
        for rate in (self.tick * it for it in range(self.ticks + 1)):
            parts.append(f'<path d="M{self.x(rate):.1f} {TOP}V{BOTTOM}" stroke="#ddd"/>')
            parts.append(text(self.x(rate), BOTTOM + 18, formatted(rate), "middle"))
        for ms in (10.0**it for it in range(self.low, self.high + 1)):
            parts.append(f'<path d="M{LEFT} {self.y(ms):.1f}H{RIGHT}" stroke="#ddd"/>')
            parts.append(text(LEFT - 8, self.y(ms) + 4, formatted(ms), "end"))
        return parts

    def limit(self, ms: float) -> list[str]:
        line = f'<path d="M{LEFT} {self.y(ms):.1f}H{RIGHT}" stroke="black" stroke-dasharray="6 4"/>'
        return [line, text(RIGHT - 6, self.y(ms) + 15, f"limit: {ms:g} ms", "end")]

    def curve(self, steps: list[Step], color: str) -> list[str]:
        places = [(self.x(it["rate"]), self.y(it["p99 ms"])) for it in steps]
        points = " ".join(f"{x:.1f},{y:.1f}" for x, y in places)
        return [
            f'<g stroke="{color}" stroke-width="2"><polyline points="{points}" fill="none"/>',
            *(
                f'<circle cx="{x:.1f}" cy="{y:.1f}" r="4.5" '
                f'fill="{"white" if step["failure"] else color}"/>'
                for (x, y), step in zip(places, steps, strict=True)
            ),
            "</g>",
        ]


def svg(results: list[Result]) -> str:
    steps = [step for it in results for step in it["steps"]]
    limits = sorted({it["limit ms"] for it in results})
    axes = Axes([it["rate"] for it in steps], [*limits, *(it["p99 ms"] for it in steps)])
    title = "The p99 of acknowledgements, from the planned time of each record"
    parts = [text(WIDTH / 2, 24, title, "middle", 'font-weight="bold"'), *axes.grid()]
    parts += [part for it in limits for part in axes.limit(it)]
    y = BOTTOM + 38
    parts.append(text(LEFT, y, "A filled point held, and an empty one failed."))
    for result, color in zip(results, COLORS[: len(results)], strict=True):
        parts += axes.curve(by_rate(result), color)
        y += 12
        for line in textwrap.wrap(plain(result["name"]), COLUMNS):
            y += LINE
            parts.append(text(12, y, line, style=f'font-weight="bold" fill="{color}"'))
        for name, fact in facts(result).items():
            parts.append(text(12, y + LINE, name, style='fill="#555"'))
            for line in textwrap.wrap(plain(fact), COLUMNS):
                y += LINE
                parts.append(text(100, y, line))
    return "\n".join([
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {y + LINE}" role="img" '
        'font-family="sans-serif" font-size="13">',
        f'<title>{title}</title><rect width="100%" height="100%" fill="white"/>',
        *parts, "</svg>", "",
    ])  # fmt: skip
