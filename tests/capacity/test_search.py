"""The search and its verdicts, with invented steps."""

import unittest
from typing import Any

import search

LIMIT, BATCH = 20, 1
EQUAL = {"stored": 7, "acknowledged": 7, "in doubt": 0}


def step(rate: int, changes: dict[str, Any] | None = None) -> search.Step:
    found = {
        "rate": rate, "records/s": rate, "error": "", "p50 ms": 1, "p99 ms": 2, "max ms": 3,
        "client delay ms": 1, "client share": 0.1, "machine share": 0.2, "link share": 0.1,
        "Mbit/s": 100, "connections": 10,
    } | (changes or {})  # fmt: skip
    return found | {"failure": search.failure(found, LIMIT)}


def tried(capacity: int, start: int, lowest: int = 1, highest: int | None = None) -> list[int]:
    rates: list[int] = []

    def holds(rate: int) -> bool:
        assert rate not in rates
        rates.append(rate)
        return rate <= capacity

    search.search(holds, start, lowest, highest)
    return rates


class Rates(unittest.TestCase):
    def test_doubles_and_then_bisects(self) -> None:
        self.assertEqual(tried(530, 100), [100, 200, 400, 800, 600, 500, 550, 525])

    def test_halves_if_the_first_rate_fails(self) -> None:
        self.assertEqual(tried(300, 1000), [1000, 500, 250, 375, 312, 281, 296, 304])

    def test_stays_between_the_bounds(self) -> None:
        self.assertEqual(tried(0, 1000, lowest=300), [1000, 500, 300])
        self.assertEqual(tried(9000, 100, highest=500), [100, 200, 400, 500])

    def test_encloses_each_capacity(self) -> None:
        for capacity in [*range(1, 300), 10**7 + 1]:
            rates = tried(capacity, 64)
            good = max(it for it in rates if it <= capacity)
            bad = min(it for it in rates if it > capacity)
            self.assertLessEqual(bad, max(good * 1.05, good + 1))


class Verdicts(unittest.TestCase):
    def conclude(self, changes: dict[str, Any], offsets: dict[str, int] = EQUAL) -> dict[str, Any]:
        # The highest step exhausts the client, but only the lowest failure decides.
        steps = [step(1000), step(40_000, {"p99 ms": 900, "client share": 1})]
        steps.append(step(20_000, {"p99 ms": 21} | changes))
        return search.conclude(steps, offsets, LIMIT, BATCH)

    def test_each_reason_fails_a_step(self) -> None:
        self.assertEqual(step(1000, {"p99 ms": 20, "records/s": 950})["failure"], "")
        self.assertEqual(step(1000, {"p99 ms": 20.1})["failure"], "p99 above the limit")
        self.assertEqual(step(1000, {"records/s": 949})["failure"], "fell behind")
        self.assertEqual(step(1000, {"error": "EOF"})["failure"], "error: EOF")

    def test_an_idle_client_finds_the_limit_of_the_cluster(self) -> None:
        for changes in [{}, {"error": "EOF", "client share": 1}]:
            found = self.conclude(changes)
            self.assertEqual((found["rate"], found["limited by"]), (1000, "cluster"))

    def test_an_exhausted_client_finds_a_lower_bound(self) -> None:
        for figure, value, cause in [
            ("link share", 0.9, "link was full"),
            ("client share", 0.9, "its processor time"),
            ("machine share", 0.9, "client's machine"),
            ("client delay ms", 10, "sent late"),
            ("connections", 4, "in flight"),
        ]:
            found = self.conclude({figure: value})
            self.assertEqual(found["limited by"], "client")
            self.assertRegex(found["text"], f"^At least 1,000 .*{cause}")

    def test_says_if_the_link_was_not_checked(self) -> None:
        self.assertIn("link of unknown speed", self.conclude({"link share": None})["text"])

    def test_without_a_bad_or_a_good_step(self) -> None:
        found = search.conclude([step(1000)], EQUAL, LIMIT, BATCH)
        self.assertEqual((found["rate"], found["limited by"]), (1000, "--max-rate"))
        found = search.conclude([step(1000, {"p99 ms": 30})], EQUAL, LIMIT, BATCH)
        self.assertEqual((found["rate"], found["text"][:12]), (0, "No rate held"))

    def test_other_end_offsets_void_the_result(self) -> None:
        for stored, doubt, rate in [(6, 0, 0), (8, 0, 0), (6, 2, 0), (9, 2, 1000), (10, 2, 0)]:
            offsets = EQUAL | {"stored": stored, "in doubt": doubt}
            self.assertEqual(self.conclude({}, offsets)["rate"], rate, offsets)
