"""Read the parts of a Markdown page that can be checked: code blocks, links, headings."""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from tests import checkout

ROOT = checkout.ROOT
#: Its blocks depend on each other and on a running worker, so test_tutorial.py runs them.
TUTORIAL = ROOT / "docs" / "getting-started.md"
FENCE = re.compile(r"^(?P<indent> *)(?P<ticks>`{3,})(?P<info>[^`]*)$")
LINK = re.compile(r"(?<!!)\[[^\]]*\]\((?P<target>[^)\s]+)\)")


class Block(NamedTuple):
    """A fenced code block: its info string, the line its text starts on, its text."""

    info: str
    line: int
    text: str


def pages() -> list[Path]:
    """List every page of the project."""
    tops = [path for path in ROOT.glob("*.md") if path.is_file()]
    folders = ("examples", "examples/clients", "transports")
    readmes = [ROOT / folder / "README.md" for folder in folders]
    return sorted([*tops, *(ROOT / "docs").rglob("*.md"), *readmes])


def blocks(page: str) -> Iterator[Block]:
    """Find the fenced code blocks of a page."""
    opened: re.Match[str] | None = None
    text: list[str] = []
    start = 0
    for number, line in enumerate(page.split("\n"), start=1):
        fence = FENCE.match(line)
        if opened is None and fence:
            opened, text, start = fence, [], number + 1
        elif opened and fence and fence["ticks"] == opened["ticks"] and not fence["info"].strip():
            yield Block(opened["info"].strip(), start, "".join(text))
            opened = None
        elif opened:
            text.append(line.removeprefix(opened["indent"]) + "\n")


def readme_example(text: str) -> str:
    """Return the README's `no-run` example that contains a text, after the examples before it."""
    found = list(blocks((ROOT / "README.md").read_text("utf-8")))
    [example] = [block for block in found if block.info == "python no-run" and text in block.text]
    before = [block for block in found if block.info == "python" and block.line < example.line]
    return "\n\n".join(block.text for block in [*before, example])


def prose(page: str) -> str:
    """Return a page without its code blocks and code spans."""
    outside: list[str] = []
    inside = False
    for line in page.split("\n"):
        if FENCE.match(line):
            inside = not inside
        elif not inside:
            outside.append(re.sub(r"`[^`]*`", "``", line))
    return "\n".join(outside)


def links(page: str) -> list[str]:
    """List the targets of a page's links."""
    return [match["target"] for match in LINK.finditer(prose(page))]


def anchors(page: str) -> set[str]:
    """List the anchors that the headings of a page make, as GitHub names them."""
    found: set[str] = set()
    inside = False
    for line in page.split("\n"):
        inside ^= bool(FENCE.match(line))
        if line.startswith("#") and not inside:
            title = line.lstrip("#").strip().lower()
            found.add(re.sub(r"[^\w\- ]", "", title).replace(" ", "-"))
    return found
