"""The documentation's code runs and its links resolve.

These tests are not marked slow, so that CI checks every page.
"""

import os
import re
import sys
from pathlib import Path

import pytest

import dev
from tests import processes
from tests.docs.markdown import ROOT, TUTORIAL, Block, anchors, blocks, links, pages
from tests.processes import PYTHONPATH

PAGES = pages()
IDS = [path.relative_to(ROOT).as_posix() for path in PAGES]

# Code that cannot run on its own is marked ```python no-run.
RUN = "python"
RUNNABLE = [
    path
    for path in PAGES
    if path != TUTORIAL and any(b.info == RUN for b in blocks(path.read_text("utf-8")))
]
OUTPUT = "output"
FIGURE = re.compile(r"(?<![\d.,])\d+[.,]\d+(?![.,]?\d)")
#: By folder, without the generated pages and the upgrade guide.
WORD_LIMITS = {"docs": 34_000, "docs/reference": 21_000}
UPGRADE_GUIDE = "upgrading.md"
GENERATED = "<!-- Generated from"
SHELL = {"console", "sh", "shell", "bash"}


def script_of(found: list[Block]) -> str:
    """Join the blocks that run into one script whose line numbers are those of the page."""
    lines: list[str] = []
    for block in found:
        if block.info == RUN:
            lines += [""] * (block.line - 1 - len(lines))
            lines += block.text.rstrip("\n").split("\n")
    return "\n".join(lines) + "\n"


def run_page(text: str, folder: Path) -> tuple[int, str, str]:
    """Run a page's code in an empty folder, and return the exit code, its output and errors."""
    (folder / "page.py").write_text(script_of(list(blocks(text))))
    done = processes.run(
        [sys.executable, "-W", "error", "page.py"],
        cwd=folder,
        env={**os.environ, "PYTHONPATH": PYTHONPATH},
        capture_output=True,
        text=True,
        check=False,
        timeout=120,
    )
    return done.returncode, done.stdout, done.stderr


def broken_links(path: Path, text: str) -> list[str]:
    """List the broken relative links of a page."""
    broken = []
    for link in links(text):
        if re.match(r"[a-z]+:", link):
            continue
        name, _, anchor = link.partition("#")
        target = path.parent / name if name else path
        if not target.exists():
            broken.append(link)
        elif anchor and target.suffix == ".md":
            target_text = text if target == path else target.read_text("utf-8")
            if anchor not in anchors(target_text):
                broken.append(link)
    return broken


def unknown_commands(found: list[Block]) -> list[str]:
    """List the shell lines that call a file or a command of dev.py that does not exist."""
    unknown = []
    for block in found:
        if block.info not in SHELL:
            continue
        for line in block.text.splitlines():
            script = re.search(r"(?:^|\s)(?:python3? )?(\S+/\S+\.py|\.ci/run)(?:\s+(\S+))?", line)
            if script is None:
                continue
            command = (script[2] or "").strip(")\"'")
            if not (ROOT / script[1]).exists() or (
                script[1] == "tools/dev.py" and command not in dev.COMMANDS
            ):
                unknown.append(line.strip())
    return unknown


def stale_figures(readme: str) -> list[str]:
    """List the figures in the README's Performance section that no linked page contains."""
    _, _, section = readme.partition("\n## Performance\n")
    section = section.partition("\n## ")[0]
    pages = [ROOT / link.partition("#")[0] for link in links(section)]
    known = set(FIGURE.findall(" ".join(page.read_text("utf-8") for page in pages)))
    return [figure for figure in FIGURE.findall(section) if figure not in known]


def names_of_tests() -> set[str]:
    """List the tests and test files of the work tree."""
    found: set[str] = set()
    for path in (ROOT / "tests").rglob("*.py"):
        found.add(path.stem)
        found |= set(re.findall(r"def (test_\w+)\(", path.read_text("utf-8")))
    return found


@pytest.mark.parametrize("path", RUNNABLE, ids=lambda path: path.relative_to(ROOT).as_posix())
def test_python_blocks_print_the_documented_output(path: Path, tmp_path: Path) -> None:
    text = path.read_text("utf-8")
    found = list(blocks(text))
    code, output, errors = run_page(text, tmp_path)
    assert code == 0, errors
    expected = "".join(block.text for block in found if block.info == OUTPUT)
    assert not expected or output == expected


@pytest.mark.parametrize("path", PAGES, ids=IDS)
def test_links_resolve(path: Path) -> None:
    assert broken_links(path, path.read_text("utf-8")) == []


@pytest.mark.parametrize("path", PAGES, ids=IDS)
def test_the_commands_of_a_page_exist(path: Path) -> None:
    assert unknown_commands(list(blocks(path.read_text("utf-8")))) == []


def test_the_tests_that_pages_name_exist() -> None:
    known = names_of_tests()
    unknown = [
        f"{name} ({path.name})"
        for path in PAGES
        for name in re.findall(r"`(test_\w+)`", path.read_text("utf-8"))
        if name not in known
    ]
    assert unknown == []


def test_readme_figures_match_the_performance_page() -> None:
    readme = (ROOT / "README.md").read_text("utf-8")
    assert stale_figures(readme) == []
    assert stale_figures("\n## Performance\n37,411 per second") == ["37,411"]


def test_every_page_can_be_reached_from_the_readme() -> None:
    reached: set[Path] = set()
    todo = [ROOT / "README.md"]
    while todo:
        path = todo.pop().resolve()
        if path in reached or path.suffix != ".md" or not path.exists():
            continue
        reached.add(path)
        todo += [path.parent / link.partition("#")[0] for link in links(path.read_text("utf-8"))]
    assert [path for path in PAGES if path.resolve() not in reached] == []


def test_the_index_lists_every_guide_and_reference_page() -> None:
    docs = ROOT / "docs"
    listed = {docs / link for link in links((docs / "README.md").read_text("utf-8"))}
    assert {*docs.glob("*.md"), *docs.glob("reference/*.md")} - listed == {docs / "README.md"}


@pytest.mark.parametrize(("folder", "limit"), WORD_LIMITS.items())
def test_pages_are_within_the_word_limit(folder: str, limit: int) -> None:
    paths = [path for path in ROOT.glob(f"{folder}/*.md") if path.name != UPGRADE_GUIDE]
    texts = [path.read_text("utf-8") for path in paths]
    words = sum(len(text.split()) for text in texts if GENERATED not in text)
    assert words <= limit, (
        f"the pages in {folder} have {words:,} words; expected at most {limit:,}. Remove or "
        "move a whole topic, and do not shorten sentences. Exact rules and rare details belong in "
        "docs/reference, not in a guide."
    )


# Self-tests of the checks


def test_code_that_fails_is_reported_with_the_line_of_the_page(tmp_path: Path) -> None:
    page = (
        "# Title\n\n```python\nx = 1\n```\n\ntext\n\n```python\nprint(x)\nraise KeyError(x)\n```"
    )
    code, output, errors = run_page(page, tmp_path)
    assert (code, output) == (1, "1\n")
    assert "line 11" in errors


def test_a_planted_link_command_and_heading_are_found(tmp_path: Path) -> None:
    page = "# One `two`: three\n[a](#one-two-three) [b](#four) [c](gone.md) [d](https://e.org)\n"
    (tmp_path / "page.md").write_text(page)
    assert broken_links(tmp_path / "page.md", page) == ["#four", "gone.md"]
    shell = "```sh\npython3 tools/dev.py tset\npython3 tools/dev.py test -k x\ntools/gone.py\n```"
    assert unknown_commands(list(blocks(shell))) == ["python3 tools/dev.py tset", "tools/gone.py"]
