"""The table and the chart, with invented results."""

import unittest
from xml.etree import ElementTree

import report
from test_search import EQUAL, LIMIT, step

MARKUP = '</text><script>"&amp;" | *a* [b](http://c) `d` \\'
SVG = "{http://www.w3.org/2000/svg}"


def result(words: str) -> report.Result:
    return {
        "name": words, "date": "2020-01-01", "limit ms": LIMIT, "offsets": EQUAL,
        "conclusion": {"text": words},
        "load": {
            "size": 100, "batch": 1, "producers": 1, "partitions": 1, "replicas": 1,
            "config": [words], "seconds": 1, "warm_up": 1, "security": "plaintext",
        },
        "cluster": {"hardware": words, "brokers": [{"rack": words}], "flush.messages": words},
        "client": {"hardware": words, "interface": words, "link Mbit/s": None},
        "steps": [step(1000), step(2000, {"p99 ms": 300, "error": words})],
    }  # fmt: skip


def tags(words: str) -> set[str]:
    return {it.tag for it in ElementTree.fromstring(report.svg([result(words)]).encode()).iter()}


class Reports(unittest.TestCase):
    def test_svg_escapes_text(self) -> None:
        self.assertEqual(tags(f"{MARKUP}\0\x1b\udcff\uffff"), tags("plain"))
        chart = ElementTree.fromstring(report.svg([result(MARKUP)]))
        self.assertIn(MARKUP, [it.text for it in chart.iter(f"{SVG}text")])

    def test_markdown_escapes_text(self) -> None:
        escaped = r'\</text\>\<script\>"\&amp;" \| \*a\* \[b\](http\://c) \`d\` \\ \# e'
        found = report.markdown(result(f"{MARKUP}\n\n# e"))
        self.assertEqual(found.replace(escaped, "plain"), report.markdown(result("plain")))

    def test_chart_has_each_result_on_its_side_of_the_limit(self) -> None:
        chart = ElementTree.fromstring(report.svg([result("one"), result("two")]))
        (limit,) = (it.attrib["d"] for it in chart.findall(f"{SVG}path[@stroke-dasharray]"))
        height = float(limit.split()[1].partition("H")[0])
        circles = [it.attrib for it in chart.iter(f"{SVG}circle")]
        sides = [(float(it["cy"]) < height, it["fill"] == "white") for it in circles]
        self.assertEqual(sides, [(False, False), (True, True)] * 2)
