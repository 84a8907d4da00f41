"""Executes sections of the guides. The `text` blocks of a section are its whole output."""

import itertools
import re

from checks import check, require
from installs import HERE
from programs import ROOT, SMALL_JVM, java_project
from workspace import Workspace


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


def run(binary, *titles):
    with Workspace(binary) as workspace:
        follow(workspace, "Sample data")
        follow(workspace, "Export to Parquet")
        for title in titles:
            with check(f"the guide's section \"{title}\" prints the output that it shows"):
                follow(workspace, title)
