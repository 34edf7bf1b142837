"""JSON output of all commands, and unusual paths, permissions and standard streams."""

import json
import os
import shutil
import sys

import click
import pytest

from embedq import Broker
from embedq.cli.program import COMMANDS, LazyGroup, program
from embedq.net import auth
from tests import processes
from tests.platforms import WINDOWS, needs, require
from tests.processes import PYTHONPATH, TIMEOUT_S

#: Valid and invalid arguments for each command.
ARGUMENTS = {
    "put": (["q", "x"], ["q"]),
    "get": (["q"], ["q", "--count", "0"]),
    "peek": (["q"], ["q", "--after", "x"]),
    "queues": ([], ["q"]),
    "workers": ([], ["q"]),
    "stats": (["q"], ["nobody"]),
    "dead list": (["q"], ["q", "--reason", "bored"]),
    "dead show": (["q", "ID"], ["q", "0" * 32]),
    "dead redrive": (["q", "--all"], ["q"]),
    "dead purge": (["q", "--all", "--yes"], ["q", "--all"]),
    "pause": (["q"], ["nobody"]),
    "resume": (["q"], ["nobody"]),
    "purge": (["q", "--yes"], ["q"]),
    "delete": (["q", "--yes"], ["q"]),
    "export": (["q", "--dead", "-o", "out.csv"], ["nobody"]),
    "import": (["out.csv", "--queue", "copy"], ["out.csv", "--queue", ""]),
    "history": (["q"], ["q", "--period", "year"]),
    "redaction list": ([], ["--what"]),
    "redaction clear": ([], ["--what"]),
    "quotas list": ([], ["--what"]),
    "quotas show": (["vendor"], ["nobody"]),
    "quotas set": (["vendor", "--rate", "5/s"], ["vendor", "--rate", "often"]),
    "quotas reset": (["vendor"], ["nobody"]),
    "quotas hold": (["vendor", "30s"], ["vendor", "soon"]),
    "streams list": ([], ["--what"]),
    "streams pause": (["totals"], ["nobody"]),
    "streams resume": (["totals"], ["nobody"]),
    "streams restart": (["totals"], [""]),
    "streams remove": (["totals"], ["nobody"]),
    "help": (["put"], ["nothing"]),
    "doctor": ([], ["--what"]),
    "check": ([], ["--what"]),
    "backup": (["copy.db"], ["no/copy.db"]),
    "salvage": (["q.db", "new.db"], ["none.db", "new.db"]),
    "keys new": (["ada"], ["a/b"]),
    "keys allow": (["ada", "0" * 64], ["ada", "12"]),
    "keys list": (["--keys", "."], ["--keys", "none", "x"]),
    "users remove": (["users", "anna"], ["users", "nobody"]),
    "copy": (["q.db", "moved.db"], ["none.db", "moved.db"]),
    "config": ([], ["--what"]),
}


def test_argument_table_covers_every_command():
    context = click.Context(program)
    groups = {name: program.get_command(context, name) for name in COMMANDS}
    names = {name for name, command in groups.items() if not isinstance(command, LazyGroup)}
    for group, command in groups.items():
        if isinstance(command, LazyGroup):
            names |= {f"{group} {name}" for name in command.table}
    # These are long-running or interactive, and are tested separately.
    others = {"dev", "run", "worker", "serve", "web", "users add"}
    # These need an application with jobs.
    others |= {name for name in names if name.startswith(("jobs ", "schedules "))}
    # This needs PostgreSQL.
    others.add("keys rotate")
    # These need Spark.
    others |= {name for name in names if name.startswith("pipeline ")}
    assert set(ARGUMENTS) == names - others


@pytest.mark.parametrize("command", ARGUMENTS)
def test_with_json_all_output_is_json_and_so_is_every_error(embedq, command):
    embedq.dead_letter("q", "\x1b[2J\u202e漢".encode(), b"\xff\x00")
    embedq.ok("put", "q", "alive")
    letter = embedq.json("dead", "list", "q")["letters"][0]["id"]
    if command == "users remove":
        auth.change_user(embedq.db.parent / "users", "anna", b"x")
    if command.startswith("streams "):
        with Broker(embedq.db) as broker:
            broker.backend.admin.stream_declare("totals")
    if command.startswith("quotas "):
        with Broker(embedq.db) as broker:
            broker.quota("vendor").set(concurrency=2)
    if command == "import":
        embedq.ok("export", *ARGUMENTS["export"][0])
    good, bad = ARGUMENTS[command]
    report = embedq(
        *command.split(), *[letter if word == "ID" else word for word in good], "--json"
    )
    assert report.exit_code == 0, report.output
    assert report.stderr == ""
    assert report.stdout.isascii()
    assert isinstance(json.loads(report.stdout), dict)
    refused = embedq(*command.split(), *bad, "--json")
    assert refused.exit_code in {1, 2}
    assert refused.stdout == ""
    assert {"code", "message"} <= set(json.loads(refused.stderr)["error"])


def test_missing_command_error_is_json(embedq):
    for words in (["--json"], ["--json", "dead"]):
        refused = embedq(*words)
        assert refused.exit_code == 2
        assert json.loads(refused.stderr)["error"]["code"] == "usage"


def test_mistyped_command_gets_a_suggestion(embedq):
    assert "'queues'?" in embedq("queus").stderr
    assert "'redrive'?" in embedq("dead", "redriv").stderr
    assert "you mean" not in embedq("frobnicate").stderr


def test_get_from_a_paused_queue_suggests_resume(embedq):
    embedq.ok("put", "q", "x")
    embedq.ok("pause", "q")
    code, error = embedq.error("get", "q")
    assert (code, error["code"]) == (1, "empty")
    assert "embedq resume q" in error["hint"]


def test_commands_in_hints_are_shell_quoted(embedq):
    embedq.ok("put", "my queue; $x", "y")
    embedq.ok("pause", "my queue; $x")
    command = 'embedq resume "my queue; $x"' if WINDOWS else "embedq resume 'my queue; $x'"
    assert command in embedq.ok("doctor")
    assert command in embedq("get", "my queue; $x").stderr


@pytest.mark.parametrize("db", ["folder", os.devnull, ":memory:"])
def test_path_that_is_not_a_regular_file_exits_2(embedq, tmp_path, db):
    (tmp_path / "folder").mkdir()
    for command in (["queues"], ["get", "q"], ["put", "q", "x"], ["doctor"], ["check"]):
        code, error = embedq.error(*command, "--db", db)
        assert code == 2, command
        assert db.strip(":") in error["message"].lower()


@pytest.mark.slow
@needs("file names that are bytes")
def test_database_name_may_contain_any_bytes(embedq, tmp_path):
    db = os.fsdecode(os.fsencode(tmp_path) + b"/\xff %?#.db")
    embedq.ok("put", "q", "x", "--db", db)
    for command in (["queues"], ["peek", "q"], ["doctor"], ["check"], ["config"]):
        report = embedq(*command, "--db", db, "--json")
        assert report.exit_code == 0, (command, report.output)
        json.loads(report.stdout)
        assert embedq(*command, "--db", db).exit_code == 0
    embedq.ok("backup", db + ".copy", "--db", db)
    embedq.ok("salvage", db, db + ".new")
    assert embedq.ok("get", "q", "--db", db + ".copy") == "x"
    assert embedq.ok("get", "q", "--db", db + ".new") == "x"


@pytest.fixture
def unprivileged(tmp_path, embedq):
    """Run commands subject to file permissions, even if the tests run as root."""
    require("permission bits")
    tool = shutil.which("setpriv")
    if os.geteuid() == 0 and tool is None:
        pytest.skip("only on non-root accounts, or with setpriv installed")
    drop_capabilities = "--bounding-set=-dac_override,-dac_read_search"
    prefix = [str(tool), drop_capabilities] if os.geteuid() == 0 else []
    kept = {name: value for name, value in os.environ.items() if not name.startswith("EMBEDQ_")}

    def run(*args):
        return processes.run(
            [*prefix, sys.executable, "-m", "embedq", *args],
            env={**kept, "PYTHONPATH": PYTHONPATH, "EMBEDQ_PATH": str(tmp_path / "in" / "q.db")},
            cwd=tmp_path,
            capture_output=True,
            text=True,
            check=False,
            timeout=TIMEOUT_S,
        )

    (tmp_path / "in").mkdir(mode=0o700)
    embedq.ok("put", "q", "x", "--db", "in/q.db")
    yield run
    (tmp_path / "in").chmod(0o700)


@pytest.mark.slow
def test_read_only_commands_work_in_a_read_only_directory(unprivileged, tmp_path):
    (tmp_path / "in").chmod(0o500)
    for command in (["queues"], ["peek", "q"], ["check"], ["backup", "copy.db"]):
        done = unprivileged(*command)
        assert done.returncode == 0, (command, done.stderr)
    assert "cannot write to" in unprivileged("doctor").stdout
    done = unprivileged("put", "q", "y")
    assert done.returncode == 4
    assert str(tmp_path / "in") in done.stderr


@pytest.mark.slow
def test_doctor_reports_a_read_only_file(unprivileged, tmp_path):
    (tmp_path / "in" / "q.db").chmod(0o400)
    assert "has mode 0400" in unprivileged("doctor").stdout


@pytest.mark.slow
def test_inaccessible_directory_is_reported_as_a_permission_error(unprivileged, tmp_path):
    (tmp_path / "in").chmod(0)
    for command in (["queues"], ["get", "q"], ["doctor"]):
        done = unprivileged(*command)
        assert done.returncode == 2, done.stderr
        assert "Permission denied" in done.stderr
        assert "does not exist" not in done.stderr


def shell(tmp_path, line):
    """Run a shell command in which `$E` stands for embedq."""
    require("a POSIX shell")
    kept = {name: value for name, value in os.environ.items() if not name.startswith("EMBEDQ_")}
    return processes.run(
        ["sh", "-c", line],
        env={
            **kept,
            "PYTHONPATH": PYTHONPATH,
            "EMBEDQ_PATH": str(tmp_path / "q.db"),
            "E": f"{sys.executable} -m embedq",
        },
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=False,
        timeout=TIMEOUT_S,
    )


@pytest.mark.parametrize("more", ["", " --lines"])
@pytest.mark.slow
def test_closed_stdin_exits_2(tmp_path, more):
    done = shell(tmp_path, f"$E put q -{more} <&-")
    assert done.returncode == 2, done.stderr
    assert "standard input is closed" in done.stderr
    assert not (tmp_path / "q.db").exists()


@pytest.mark.slow
def test_closed_stdout_exits_7_and_releases_the_message(embedq, tmp_path):
    embedq.ok("put", "q", "x")
    for command in ("get q", "get q --json", "queues", "queues --json"):
        done = shell(tmp_path, f"$E {command} >&-")
        assert done.returncode == 7, (command, done.stderr)
        assert "standard output" in done.stderr
    assert embedq.ok("get", "q") == "x"


@pytest.mark.slow
def test_closed_stderr_does_not_change_exit_codes(embedq, tmp_path):
    embedq.ok("put", "q", "x")
    assert shell(tmp_path, "$E get nobody 2>&-").returncode == 1
    assert shell(tmp_path, "$E purge q --yes 2>&-").returncode == 0
