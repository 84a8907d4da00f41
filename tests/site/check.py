"""Checks a built site: python3 tests/site/check.py DIRECTORY, in the root of the repository."""

import os
import re
import sys
from collections.abc import Iterator
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urlsplit

DOCS = Path("docs")
SUMMARY = DOCS / "SUMMARY.md"


class Page(HTMLParser):
    def __init__(self, path: Path) -> None:
        super().__init__()
        self.anchors: set[str] = set()
        self.links: set[str] = set()
        self.feed(path.read_text(encoding="utf-8"))

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        for name, value in attrs:
            if value and name == "id":
                self.anchors.add(value)
            elif value and name in ("href", "src") and tag != "base":
                self.links.add(value)


def listed_pages() -> set[str]:
    return set(re.findall(r"\]\((.+\.md)\)", SUMMARY.read_text(encoding="utf-8")))


def unlisted_pages() -> Iterator[str]:
    listed = listed_pages()
    for path in sorted(DOCS.rglob("*.md")):
        if path != SUMMARY and str(path.relative_to(DOCS)) not in listed:
            yield f"{path} is missing from {SUMMARY}"


def broken_links(site: Path) -> Iterator[str]:
    pages = {path: Page(path) for path in sorted(site.rglob("*.html"))}
    for path, page in pages.items():
        for link in sorted(page.links):
            url = urlsplit(link)
            if url.scheme or url.netloc:
                continue
            file = unquote(url.path) or path.name
            target = Path(os.path.normpath(path.parent / file))
            # A file outside the site exists in a checkout, but not on a web server.
            if not target.is_relative_to(site) or not target.is_file():
                yield f"{path}: the link {link} leads to no file of the site"
            elif url.fragment and target in pages:
                if unquote(url.fragment) not in pages[target].anchors:
                    yield f"{path}: the link {link} leads to no anchor"


def gaps_in_search(site: Path) -> Iterator[str]:
    index = "".join(path.read_text(encoding="utf-8") for path in site.glob("searchindex*.js"))
    if not index:
        yield f"{site} has no search index"
        return
    for page in sorted(listed_pages()):
        if f'"{page.removesuffix(".md")}.html' not in index:
            yield f"the search index lacks {DOCS / page}"


def main(site: Path) -> None:
    faults = [*unlisted_pages(), *broken_links(site), *gaps_in_search(site)]
    if faults:
        sys.exit("\n".join(f"error: {fault}" for fault in faults))
    print(f"{site} has all {len(listed_pages())} pages, a search index and no broken link")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
