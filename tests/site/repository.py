"""An mdBook preprocessor that gives a page to each file outside docs/ to which a link leads.

The links in docs/ can thus be relative paths, which also work in a checkout. A Markdown file is
rendered, and its links are followed too. Another file becomes a code block, and a directory becomes
a list of its files. A link to a missing file stays as it is.
"""

import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

Chapter = dict[str, Any]

# mdBook runs a preprocessor in the directory of book.toml.
DOCS = Path("docs")
ADDED = Path("repository")
# The first two alternatives skip code blocks and code spans.
LINK = re.compile(
    r"^ *```.*?^ *```|`[^`]*`|(?<=\]\()(?P<file>[^)#:\s]+)(?=[)#])", re.MULTILINE | re.DOTALL
)


def page_of(file: Path) -> Path:
    """Returns the path in the book for a path in the repository."""
    if file.is_dir():
        return ADDED / file / "index.md"
    if file.is_relative_to(DOCS):
        return file.relative_to(DOCS)
    return ADDED / (file if file.suffix == ".md" else f"{file}.md")


def relink(text: str, directory: Path, page: Path, linked: list[Path]) -> str:
    """Points links that are relative to `directory` at pages, and adds new files to `linked`."""

    def replace(link: re.Match[str]) -> str:
        if not link["file"]:
            return link[0]
        file = Path(os.path.normpath(directory / link["file"]))
        if file.is_absolute() or ".." in file.parts or not file.exists():
            return link[0]
        if page_of(file).is_relative_to(ADDED) and file not in linked:
            linked.append(file)
        return os.path.relpath(page_of(file), page.parent)

    return LINK.sub(replace, text)


def markdown_of(file: Path) -> str:
    if file.is_dir():
        names = subprocess.check_output(["git", "ls-files"], cwd=file, text=True).splitlines()
        return f"# `{file}/`\n\n" + "".join(f"- [`{name}`]({name})\n" for name in names)
    text = file.read_text(encoding="utf-8")
    if file.suffix == ".md":
        return text
    fence = "```" + max(re.findall("`+", text), key=len, default="")
    return f"# `{file}`\n\n{fence}{file.suffix[1:] or 'text'}\n{text}\n{fence}\n"


def new_chapter(name: str, page: Path, content: str, children: list[Chapter]) -> Chapter:
    return {
        "name": name,
        "content": content,
        "path": str(page),
        "source_path": str(page),
        # The sidebar nests and folds only chapters with numbers.
        "number": [0] if children else [0, 0],
        "parent_names": [],
        "sub_items": [{"Chapter": child} for child in children],
    }


def chapters(items: list[Any]) -> Iterator[Chapter]:
    for item in items:
        if isinstance(item, dict) and "Chapter" in item:
            yield item["Chapter"]
            yield from chapters(item["Chapter"]["sub_items"])


def add_linked_files(items: list[Any]) -> None:
    linked: list[Path] = []
    for chapter in chapters(items):
        if chapter["path"]:
            page = Path(chapter["path"])
            chapter["content"] = relink(chapter["content"], DOCS / page.parent, page, linked)

    added = []
    # The list grows during the loop.
    for file in linked:
        content = markdown_of(file)
        if file.is_dir() or file.suffix == ".md":
            content = relink(content, file if file.is_dir() else file.parent, page_of(file), linked)
        added.append(new_chapter(str(file), page_of(file), content, []))
    added.sort(key=lambda chapter: chapter["name"])

    title = "Files of the repository"
    index = "".join(f"- [`{it['name']}`]({it['path']})\n" for it in added)
    parent = new_chapter(title, Path(f"{ADDED}.md"), f"# {title}\n\n{index}", added)
    items += ["Separator", {"Chapter": parent}]


# mdBook first calls `supports RENDERER`, and takes the exit status 0 for a yes.
if __name__ == "__main__" and sys.argv[1:2] != ["supports"]:
    _context, book = json.load(sys.stdin)
    add_linked_files(book["items"])
    json.dump(book, sys.stdout)
