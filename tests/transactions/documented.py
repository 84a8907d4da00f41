"""Runs the Java and Python programs of docs/transactions.md. Each writes one invoice per order."""

import re

import programs
from applications import Site, require_same
from checks import JAVA, check, client, require

ORDERS_PER_ROUND = 20


def run_program(site, language, interpreter):
    (code,) = re.findall(rf"```{language}\n(.*?)```", (programs.ROOT / "docs/transactions.md").read_text(), re.DOTALL)
    file = site.files / f"billing.{language}"
    file.write_text(code.replace("localhost:9092", site.cluster.bootstrap))
    site.cluster.new_topic("orders", 3)
    site.start("billing", [*interpreter, file])
    for total in [ORDERS_PER_ROUND, 2 * ORDERS_PER_ROUND]:
        orders = "".join(f"customer-{number % 10}:{number}\n" for number in range(total - ORDERS_PER_ROUND, total))
        done = site.cluster.quipu("produce", "orders", "--key-separator", ":", lines=orders)
        require(done.returncode == 0, done.stderr)
        site.wait_until(lambda: site.cluster.committed("billing")[0] == total, "the offsets are not committed")
        site.wait_for_output(total, "after the commit")
        require_same(site.values("invoices"), [f"invoice for {number}" for number in range(total)])


def run(binary):
    for language, name in [("java", JAVA), ("python", "confluent-kafka")]:
        text = f"the {language.title()} program of docs/transactions.md commits its output and its offsets"
        with check(text), Site(binary, "invoices", size=1) as site:
            run_program(site, language, client(name)[:-1])
