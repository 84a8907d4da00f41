"""Executes sections of the guides. The `text` blocks of a section are its whole output."""

import itertools
import re

from checks import check, require
from installs import HERE
from programs import ROOT, SMALL_JVM, java_project
from workspace import TIMEOUT, Workspace


def interpreter(language, title, shown):
    if language != "sql":
        return {"sh": ["bash", "-euo", "pipefail"], "python": ["python"]}[language]
    if title == "Flink":
        return [*SMALL_JVM, "-Djava.io.tmpdir=.", "-cp", java_project(HERE / "flink_sql")[1], "Statements"]
    return ["python", HERE / "clickhouse_sql.py", shown]


def blocks(title, page="analytics"):
    """Returns the language and the code of each block in a section."""
    sections = (ROOT / f"docs/{page}.md").read_text().split("\n## ")
    (section,) = [section for section in sections if section.startswith(f"{title}\n")]
    return re.findall(r"^```(\w+)\n(.*?)^```$", section, re.DOTALL | re.MULTILINE)


def follow(workspace, title, page="analytics", registry="localhost:8081"):
    """Executes a section. Consecutive blocks in one language form one program."""
    code = [(language, text) for language, text in blocks(title, page) if language != "text"]
    require(code, f"the section {title} has no code")
    shown = "".join(text for language, text in blocks(title, page) if language == "text")
    printed = ""
    for language, group in itertools.groupby(code, lambda block: block[0]):
        program = "\n".join(text for _, text in group)
        file = workspace.directory / f"example.{language}"
        file.write_text(program.replace("localhost:9092", workspace.cluster.bootstrap).replace("localhost:8081", registry))
        printed += workspace.run(*interpreter(language, title, shown), file).decode()
    require(printed.strip() == shown.strip(), f"the section {title} shows:\n{shown}but it printed:\n{printed}")


def schemas(binary):
    with Workspace(binary) as workspace:
        for title in ["From a schema to a query", "Change a schema", "Keep schemas in a file"]:
            with check(f'the section "{title}" of docs/schemas.md prints the output that it shows'):
                follow(workspace, title, "schemas")


def live_tail(binary):
    """The program must count each record once after a new column, and with a topic that was created again."""
    (program,) = [text for language, text in blocks("History and the live tail") if language == "python"]
    with Workspace(binary) as workspace, check("the guide's live tail follows new columns and another topic"):

        def quipu(command, lines=""):
            workspace.run("quipu", *command.split(), input=lines.encode())

        def sell(cents):
            quipu("produce sales", f'{{"city": "Lima", "cents": {cents}}}\n')

        def expect(totals):
            printed = workspace.run("python", "-c", program).decode()
            require(printed.splitlines()[0] == totals, f"expected {totals}, but it printed:\n{printed}")

        quipu("topic create sales --partitions 1")
        quipu("produce sales", '{"city": "Lima"}\n')
        quipu("export sales --out lake")
        sell(100)
        quipu("export sales --out lake")
        sell(10)
        expect("Lima 3 110")

        quipu("topic delete sales --yes")
        quipu("topic create sales --partitions 1")
        sell(1000)
        refused = workspace.start("refused", "python", "-c", program)
        require(refused.wait(TIMEOUT) == 1 and "--resume" in workspace.log(refused), workspace.log(refused))
        quipu("export sales --out lake --resume --to 0")
        expect("Lima 3 1100")
        quipu("export sales --out lake")
        for _ in range(3):
            sell(1)
        expect("Lima 6 1103")


def run(binary, *titles):
    with Workspace(binary) as workspace:
        follow(workspace, "Sample data")
        follow(workspace, "Export to Parquet")
        for title in titles:
            with check(f"the guide's section \"{title}\" prints the output that it shows"):
                follow(workspace, title)
