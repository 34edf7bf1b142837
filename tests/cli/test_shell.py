"""What depends on the user's shell: arguments, quoting, standard streams and code pages."""

import io
import json
import logging
import os
import sys
from pathlib import Path

import pytest

from embedq import Broker
from embedq.cli.line_input import Input
from embedq.errors import InvalidOption
from embedq.platform.shell import is_terminal, quote
from embedq.workers.reporting.console_log import ConsoleHandler, ConsoleOptions
from tests import processes
from tests.cli.harness import EMBEDQ
from tests.platforms import windows_only

TEXT = "grün € 漢字"


@pytest.fixture
def run(embedq, env):
    """Run a command in a process whose pipes use code page 437, and return its output."""

    def run(*args, stdin=b""):
        done = processes.run(
            [*EMBEDQ, "--db", embedq.db, *args],
            env=env | {"PYTHONIOENCODING": "cp437"},
            input=stdin,
            capture_output=True,
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    return run


@pytest.mark.slow
@pytest.mark.essential
def test_bodies_and_exports_pass_through_standard_streams_unchanged(embedq, run):
    data = b"a\r\nb\n\x1a" + bytes(range(256)) * 300
    run("put", "q", "-", stdin=data)
    embedq.ok("put", "q", TEXT)
    exported = run("export", "--format", "csv")
    assert exported == embedq("export", "--format", "csv").stdout_bytes
    embedq.db = embedq.db.with_name("a folder ü.db")
    run("import", "-", stdin=exported)
    assert run("get", "q", "--count", "2") == data + b"\n" + TEXT.encode() + b"\n"


@pytest.mark.slow
@pytest.mark.essential
def test_arguments_are_not_expanded_and_survive_a_legacy_code_page(embedq, run, tmp_path):
    (tmp_path / "file").touch()
    run("put", "f*", f"~/%PATH% $PATH {TEXT}")
    assert embedq.bodies("f*") == [f"~/%PATH% $PATH {TEXT}"]
    assert "grün \\u20ac \\u6f22\\u5b57" in run("peek", "f*").decode("cp437")
    assert json.loads(run("get", "f*", "--json"))["body"].endswith(TEXT)


def test_quoted_words_reach_a_program_unchanged():
    words = ["a", "", "my queue; $x", "a>=1,<2", "a&b|c^d", "it's", "f(x)", "*", "ü", "50% off"]
    words += ["C:\\a b\\", 'a "b&c" d', 'a\\"b', "%PATH%", "h/db?a=%20b%20&c"]
    program = [sys.executable, "-S", "-c", "import sys; print(ascii(sys.argv[1:]))"]
    done = processes.run(quote(*program, *words), shell=True, capture_output=True, text=True)
    assert done.stdout.strip() == ascii(words), done.stderr


def test_the_hint_for_a_string_argument_is_quoted_for_the_shell(embedq):
    hint = embedq.error("jobs", "enqueue", "greet", "ann", "--queue", "q")[1]["hint"]
    assert quote('"ann"') in hint


@windows_only
@pytest.mark.essential
@pytest.mark.parametrize(
    ("path", "remedy"),
    [("'q.db'", "double quotes"), (r"%TEMP%\q.db", "replace %TEMP%"), (r"$env:TEMP\q", "replace")],
)
def test_a_path_with_shell_syntax_is_refused(path, remedy):
    with pytest.raises(InvalidOption, match=remedy):
        Broker(path)


@windows_only
@pytest.mark.essential
def test_an_error_mentions_single_quotes_that_the_shell_has_kept(embedq):
    assert "single quotes" in embedq("pause", "'my", "queue'").stderr
    assert "single quotes" not in embedq("pause", "my", "queue").stderr
    assert embedq("put", "q", "'body'").stderr == ""


def test_the_null_device_is_not_a_terminal():
    with Path(os.devnull).open("rb") as stream:
        assert not is_terminal(stream)


def test_a_carriage_return_ends_a_line_of_a_pipe():
    reader, writer = os.pipe()
    os.write(writer, b"a\rb")
    os.close(writer)
    with os.fdopen(reader, "rb") as stream:
        assert list(Input(stream, "input").lines()) == [(1, b"a"), (2, b"b")]


def test_log_records_are_escaped_for_a_legacy_code_page(monkeypatch):
    stream = io.TextIOWrapper(io.BytesIO(), "cp1252")
    monkeypatch.setattr(sys, "stdout", stream)
    handler = ConsoleHandler(ConsoleOptions("info", "stdout"), str)
    handler.handle(logging.makeLogRecord({"name": "shop", "levelname": "INFO", "msg": TEXT}))
    assert "grün € \\u6f22\\u5b57" in stream.buffer.getvalue().decode("cp1252")
