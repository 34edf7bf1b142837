"""The command tree, help texts, top-level error handling and progress bars."""

import io
import json
import re
import shlex
import subprocess
import sys

import click
import pytest
from click.testing import CliRunner

from embedq.cli import output
from embedq.cli.commands import stats
from embedq.cli.exits import MEANINGS
from embedq.cli.output import Progress
from embedq.cli.program import (
    COMMANDS,
    LazyGroup,
    program,
    wants_json,
)
from embedq.clock import VirtualClock
from embedq.errors import StoreFull
from embedq.platform.shell import quote
from tests import processes
from tests.platforms import needs


def commands(group=program, path=()):
    for name in group.list_commands(click.Context(group)):
        command = group.get_command(click.Context(group), name)
        if isinstance(command, LazyGroup):
            yield from commands(command, (*path, name))
        else:
            yield (*path, name), command


ALL = dict(commands())
EXAMPLES = [
    line.strip()
    for command in ALL.values()
    for line in (command.help or "").splitlines()
    # The pipeline examples need Spark and run in tests/spark.
    if re.match(r"\s+(embedq (?!pipeline)|printf )", line)
]


@pytest.mark.parametrize("path", ALL, ids=" ".join)
def test_every_command_has_a_short_summary_and_help_text(path):
    table = COMMANDS if len(path) == 1 else program.get_command(None, path[0]).table
    first = (ALL[path].help or "").split("\n\n")[0].replace("\n", " ")
    assert table[path[-1]].help
    assert first.endswith(".")
    assert len(table[path[-1]].help) <= 60


@pytest.mark.parametrize("path", ALL, ids=" ".join)
def test_every_command_takes_json_and_every_option_is_explained(path):
    options = [p for p in ALL[path].params if isinstance(p, click.Option)]
    assert "--json" in {name for option in options for name in option.opts}
    assert all(option.help for option in options)


@pytest.mark.slow
@needs("a POSIX shell")
def test_the_examples_of_the_help_run(embedq, tmp_path):
    assert len(EXAMPLES) >= 5
    for example in EXAMPLES:
        piped, _, command = example.rpartition(" | ")
        data = subprocess.check_output(piped, shell=True) if piped else None
        words = shlex.split(command)
        assert words[0] == "embedq"
        embedq.ok(*words[1:], stdin=data)


@pytest.mark.essential
def test_the_examples_of_the_help_are_quoted_for_the_shell_of_each_system():
    words = " ".join(example.rpartition(" | ")[2] for example in EXAMPLES)
    echo = quote(sys.executable, "-S", "-c", "import sys; print(ascii(sys.argv[1:]))")
    done = processes.run(f"{echo} {words}", shell=True, capture_output=True, text=True)
    assert done.stdout.strip() == ascii(shlex.split(words)), done.stderr


def test_the_help_lists_every_command_in_one_section_that_starts_with_jobs(embedq):
    text = embedq.ok("--help").partition("\nCommands:\n")[2].partition("\n\n")[0]
    listed = re.findall(r"(?m)^  ([a-z]+)  ", text)
    assert text.startswith("  [Jobs]\n  run ")
    assert listed[-2:] == ["worker", "queues"]
    assert sorted(listed) == sorted(COMMANDS)
    assert [p.name for p in ALL["run",].params] == [p.name for p in ALL["worker",].params]


def test_the_exit_codes_are_in_the_help(embedq):
    text = " ".join(embedq.ok("--help").split())
    for code, meaning in MEANINGS.items():
        assert f"{int(code)} {meaning}" in text


def test_global_options_work_before_and_after_the_command(embedq):
    embedq.ok("put", "q", "x")
    assert json.loads(embedq.ok("--json", "queues")) is not None
    other = embedq.db.with_name("other.db")
    embedq.ok("put", "other", "x", "--db", str(other))
    assert embedq.json("queues", "--db", str(other))["queues"][0]["name"] == "other"


def test_missing_or_unknown_command_exits_2(embedq):
    nothing = CliRunner().invoke(program, [], prog_name="embedq")
    assert nothing.exit_code == 2
    assert "Usage: embedq" in nothing.stderr
    assert embedq("dead").exit_code == 2
    code, error = embedq.error("frobnicate")
    assert (code, error["code"]) == (2, "usage")
    assert embedq("queues", "--wrong").exit_code == 2


@pytest.mark.parametrize("group", ["jobs", "dead"])
def test_retry_suggests_redrive(embedq, group):
    result = embedq(group, "retry", "1")
    assert result.exit_code == 2
    assert "Did you mean 'redrive'?" in result.stderr


def test_retry_does_not_suggest_a_command_that_the_group_lacks(embedq):
    assert "redrive" not in embedq("schedules", "retry").stderr


def test_path_comes_from_the_environment_or_pyproject(embedq, monkeypatch, tmp_path):
    found = CliRunner().invoke(program, ["queues"])
    assert found.exit_code == 2
    assert "EMBEDQ_PATH" in found.stderr
    monkeypatch.setenv("EMBEDQ_PATH", str(tmp_path / "a.db"))
    assert "a.db" in CliRunner().invoke(program, ["queues"]).stderr
    monkeypatch.delenv("EMBEDQ_PATH")
    (tmp_path / "pyproject.toml").write_text('[tool.embedq]\npath = "b.db"\n')
    assert "b.db" in CliRunner().invoke(program, ["queues"]).stderr


@pytest.mark.parametrize(
    ("error", "code", "error_code"),
    [
        (StoreFull("no\x1b room", free_bytes=1), 4, "store_full"),
        (PermissionError(13, "denied", "x"), 7, "io"),
        (output.OutputFailed("no"), 7, "io"),
        (ZeroDivisionError("odd"), 8, "defect"),
        (KeyboardInterrupt(), 130, None),
    ],
)
def test_every_exception_becomes_a_message_and_an_exit_code(
    embedq, monkeypatch, error, code, error_code
):
    embedq.ok("put", "q", "x")

    def fail(_common):
        raise error

    monkeypatch.setattr(stats.database, "open_reader", fail)
    as_json = embedq("queues", "--json")
    as_text = embedq("queues")
    assert as_json.exit_code == as_text.exit_code == code
    assert as_json.stdout == as_text.stdout == ""
    assert "\x1b" not in as_text.stderr
    assert "Traceback" not in as_text.stderr
    if error_code is not None:
        assert json.loads(as_json.stderr)["error"]["code"] == error_code
        assert as_text.stderr.startswith("error: ")


def test_debug_variable_exposes_internal_errors(embedq, monkeypatch):
    embedq.ok("put", "q", "x")
    monkeypatch.setenv("EMBEDQ_DEBUG", "1")
    monkeypatch.setattr(stats.database, "open_reader", lambda _common: 1 / 0)
    assert isinstance(embedq("queues").exception, ZeroDivisionError)


def test_json_flag_after_double_dash_is_an_argument():
    assert wants_json(["put", "q", "x", "--json"])
    assert not wants_json(["put", "q", "--", "--json"])


class Terminal(io.StringIO):
    def isatty(self):
        return True


@pytest.fixture
def terminal():
    return Terminal()


def test_progress_bar_is_throttled_and_cleared(terminal):
    clock = VirtualClock()
    with Progress("purging q", as_json=False, clock=clock, stream=terminal) as bar:
        bar(1, 4)
        bar(2, 4)
        clock.advance(1)
        bar(3, 4)
    assert terminal.getvalue().count("purging") == 2
    assert "1 of 4   25%" in terminal.getvalue()
    assert "2 of 4" not in terminal.getvalue()
    assert terminal.getvalue().endswith("\r")


def test_progress_without_a_total_shows_a_count(terminal):
    with Progress("x", as_json=False, clock=VirtualClock(), stream=terminal) as bar:
        bar(1234, 0)
    assert "1,234" in terminal.getvalue()


def test_there_is_no_bar_with_json(terminal):
    with Progress("x", as_json=True, stream=terminal) as bar:
        bar(1, 2)
    assert terminal.getvalue() == ""


@pytest.mark.parametrize("names", [(), ("put",), ("dead",), ("dead", "show")])
def test_help_command_matches_the_help_option(embedq, names):
    assert embedq.ok("help", *names) == embedq.ok(*names, "--help")


def test_help_for_an_unknown_command_is_a_usage_error(embedq):
    code, error = embedq.error("help", "exprot")
    assert code == 2
    assert "'export'" in error["message"]
    assert embedq("help", "put", "x").exit_code == 2
