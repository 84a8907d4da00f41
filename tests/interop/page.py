"""Updates the tables of docs/compatibility.md. Each lies between two comments with its name."""

from programs import ROOT

PAGE = ROOT / "docs/compatibility.md"


def update(name, change):
    start, end = f"<!-- {name} -->\n\n", f"\n<!-- end of {name} -->\n"
    before, rest = PAGE.read_text().split(start)
    table, after = rest.split(end)
    PAGE.write_text(before + start + change(table) + end + after)


def replace_table(name, table):
    update(name, lambda _: table)


def replace_rows(name, rows):
    """Adds rows to a table, and removes the old rows that have the same first cell as a new one."""
    replaced = {row.split("|")[1] for row in rows}

    def merge(table):
        kept = [row for row in table.splitlines() if row.split("|")[1] not in replaced]
        return "\n".join(kept + rows) + "\n"

    update(name, merge)
