"""Every command on a PostgreSQL URL, whose password must not appear in any output."""

import json
import logging
import os
import re
import shlex
import shutil
import socket
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from embedq.access.status_reader import open_reader
from embedq.broker.host import open_engine
from embedq.cli.exits import Exit
from embedq.cli.passwords import mask_passwords
from embedq.cli.program import program
from embedq.errors import InvalidOption, NoHost
from embedq.ipc.client.admin import connect_admin
from embedq.jobs.running.failures import redrive_command
from embedq.storage.postgres import inspect
from embedq.storage.read import browse
from embedq.support import database_url
from embedq.web import server
from tests import processes
from tests.cli.conftest import Command
from tests.cli.harness import EMBEDQ
from tests.polling import wait_until
from tests.postgres import find_programs
from tests.postgres_passwords import ENCODED, SECRET, protected_url
from tests.postgres_tools import application, execute
from tests.web.harness import TOKEN, Client

#: Each command line, and a text that it prints. Fields refer to the ids of `application`.
READS = {
    "jobs list": "{done}",
    "jobs list --search recipient --errors --since 1h": "{failed}",
    "jobs count": "failed",
    "jobs show {done}": "render",
    "jobs show {failed}": "unknown recipient",
    "jobs watch {done} --json": "succeeded",
    "jobs stats": "mail",
    "jobs stats mail": "COUNT",
    "schedules list": "nightly",
    "quotas list": "vendor",
    "quotas show vendor": "acme",
    "streams list": "totals",
    "workers": "running",
    "stats": "orders",
    "queues": "orders",
    "history orders": "BACKLOG",
    "peek orders": "first",
    "dead list": "orders",
    "dead list orders --since 1h": "{dead[0]}",
    "dead show orders {dead[0]}": "card declined",
    "doctor": "PostgreSQL",
    "config": "orders: retain",
    "export orders": "first",
    "export orders --history": "{dead[0]}",
    "export orders --dead --overwrite -o dead.jsonl": "3 dead letters",
    "redaction list": "no redaction rules",
    f"web --port 0 --token {TOKEN}": "orders",
}
WRITES = {
    "put orders second": "",
    "get orders --count 2": "first\nsecond",
    "pause orders": "is paused",
    "resume orders": "is running",
    "dead redrive orders {dead[0]}": "1",
    "dead purge orders --all --yes": "2",
    "purge orders --yes": "removed",
    "import dead.jsonl --queue imported": "3",
    "delete imported --yes": "deleted",
    'jobs enqueue mail "grace"': "",
    "jobs signal {delayed[0]} approved": "approved",
    "jobs run-now {delayed[0]}": "due",
    "jobs cancel {delayed[1]}": "cancelled",
    "jobs redrive {failed}": "",
    "schedules set weekly mail --every 7d": "weekly",
    "schedules run nightly": "",
    "schedules backfill weekly --start 2020-01-01 --end 2020-01-08": "",
    "schedules pause weekly": "paused",
    "schedules resume weekly": "weekly",
    "schedules remove weekly": "removed",
    "quotas set vendor --rate 5/s": "rate 5/s (set)",
    "quotas hold vendor 1h --key acme": "is on hold until",
    "quotas reset vendor": "rate 1000/h,",
    "streams pause totals": "paused",
    "streams resume totals": "resumed",
    "streams restart totals": "restarted",
    "streams remove totals": "removed",
    "redaction clear": "deleted",
    "keys rotate": "rotated",
}
REFUSED = {"check": "pg_amcheck", "backup q.dump": "pg_dump", "salvage {url} q.db": "pg_restore"}
WITHOUT_DATABASE = {
    "help stats": "Usage",
    "keys new host --keys keys": "",
    f"keys allow web {'ab' * 32} --keys keys": "web",
    "keys list --keys keys": "web",
    "users add users.txt ada --stdin": "ada",
    "users remove users.txt ada": "ada",
}
TESTED_ELSEWHERE = {"copy", "pipeline", "dev", "run", "worker", "serve"}


@pytest.fixture
def run(embedq, caplog, monkeypatch):
    """Run a command line, and check that neither its output nor the log has a password."""
    caplog.set_level(logging.DEBUG, "embedq")
    monkeypatch.setattr(server, "serve", lambda app, *_: click.echo(Client(app).page("/")))

    def invoke(*arguments):
        result = CliRunner().invoke(program, arguments, "a long passphrase\n", prog_name="embedq")
        assert SECRET not in result.output + caplog.text, arguments
        return result

    return invoke


def command_names(group, prefix=()):
    for name in set(group.list_commands(None)) - (set() if prefix else TESTED_ELSEWHERE):
        command = group.get_command(None, name)
        if isinstance(command, click.Group):
            yield from command_names(command, (*prefix, name))
        else:
            yield " ".join((*prefix, name))


def test_every_command_has_a_case():
    cases = [f"{line} " for line in (*READS, *WRITES, *REFUSED, *WITHOUT_DATABASE)]
    missing = [
        name
        for name in command_names(program)
        if not any(line.startswith(f"{name} ") for line in cases)
    ]
    assert missing == []


@pytest.mark.parametrize(
    ("host", "source"), [("local", "--db"), ("remote", "EMBEDQ_PATH"), ("none", "pyproject.toml")]
)
def test_every_command(postgres, run, monkeypatch, host, source):
    url = protected_url(postgres, in_query=source == "EMBEDQ_PATH")
    options = ["--db", url] if source == "--db" else []
    if source == "EMBEDQ_PATH":
        monkeypatch.setenv(source, url)
    elif source == "pyproject.toml":
        Path(source).write_text(f'[tool.embedq]\npath = "{url}"\n')
    failures = []

    def check(cases, code, *extra):
        for line, expected in cases.items():
            result = run(*options, *line.format(url=url, **vars(ids)).split(), *extra)
            is_missing = not extra and expected.format(**vars(ids)) not in result.output
            if result.exit_code != code or is_missing:
                failures.append(f"{line}: exit code {result.exit_code}: {result.output}")

    with application(url, host, monkeypatch) as ids:
        monkeypatch.setattr(database_url, "_complete_urls", {})  # as in a new process
        check(READS, Exit.OK)
        check(REFUSED, Exit.USAGE)
        if host == "local":
            check(READS, Exit.OK, "--json")
            check(REFUSED, Exit.USAGE, "--json")
        assert open_reader(url).read(browse.epoch) == 1, "a read-only command has become the host"
        report = json.loads(run(*options, "doctor", "--json").stdout)
        counts = json.loads(run(*options, "stats", "--json").stdout)
        assert report["host"] == counts["host"]
        assert not {"sqlite", "disk", "permissions", "log"} & set(report["facts"])
        if host == "none":
            assert report["host"] is None
        else:
            assert report["host"]["pid"] == os.getpid()
            assert report["host"]["machine"] == socket.gethostname()
            assert report["facts"]["host_reachable"].startswith("yes")
            with connect_admin(url) as admin:
                assert admin.stored_counts().machine == socket.gethostname()
        check(WRITES, Exit.OK)
        check(WITHOUT_DATABASE, Exit.OK)
    assert not failures, "\n".join(failures)
    assert not list(Path().glob("postgres*"))


@pytest.mark.parametrize("problem", ["no schema", "wrong password", "no server", "malformed"])
def test_every_command_reports_an_unusable_url(postgres, embedq, run, problem):
    url = protected_url(postgres)
    url, code, text = {
        "no schema": (url, Exit.USAGE, "does not exist or is empty"),
        "wrong password": (url.replace(ENCODED, SECRET), Exit.USAGE, "authentication failed"),
        "no server": (url.replace("port=5432", "port=1"), Exit.STORE, "cannot connect to"),
        "malformed": (url.replace("%40", "@"), Exit.USAGE, "--db is not a valid PostgreSQL URL"),
    }[problem]
    id_ = "0" * 32
    ids = {"done": id_, "failed": id_, "dead": [id_], "delayed": [id_, id_]}
    embedq.ok("put", "q", "x")
    embedq.ok("export", "-o", "dead.jsonl")
    creating = ("put", "import") if problem == "no schema" else ()
    for number, line in enumerate([*READS, *WRITES]):
        if line.startswith(creating):
            continue
        result = run("--db", url, *line.format(**ids).split(), *["--json"] * (number % 2))
        if line != "config" or problem == "malformed":  # it needs no database
            assert (result.exit_code, text in result.stderr) == (code, True), (line, result.output)
    if problem == "no schema":
        query = f"SELECT 1 FROM pg_namespace WHERE nspname='{url.rpartition('=')[2]}'"
        assert execute(postgres.url("postgres"), query) == []
        with (
            pytest.raises(NoHost, match="no process is hosting"),
            connect_admin(url, host_timeout=0),
        ):
            pass
    elif problem != "no server":
        with pytest.raises((InvalidOption, NoHost)) as caught, connect_admin(url, host_timeout=0):
            pass
        assert SECRET not in str(caught.value)


@pytest.mark.parametrize(
    "url",
    [
        f"postgresql://shop:{ENCODED}@/shop?host=/missing",
        f"postgres://shop@/shop?host=/missing&password={ENCODED}&sslmode=disable",
        f"postgresql+psycopg://shop:{SECRET}@/ #{SECRET}@/shop?host=/missing",
        f"postgresql://shop@:12/{SECRET}@/shop?host=/missing",
        f"postgresql://shop@/shop?host=/missing&password={SECRET}&{SECRET}",
        f"postgresql:/shop:{SECRET}@/shop",
        f"POSTGRESQL://shop:{SECRET}@/shop",
    ],
)
def test_misplaced_and_malformed_urls(embedq, run, monkeypatch, url):
    embedq.ok("put", "q", url)
    assert embedq.ok("get", "q") == url, "a body must be stored unchanged"
    monkeypatch.setenv("EMBEDQ_PATH", str(embedq.db))
    for line in (
        "{}",
        "--path={} stats",
        "--db {} stats --unknown",
        "--db {} stats",
        "stats {}",
        "workers {}",
        "help {}",
        "peek q --count {}",
        "jobs show {}",
        "jobs list --since {}",
        "backup {}",
        "salvage q.db {}",
        "salvage {} new.db",
        "import {}",
        "export --format csv -o {}",
    ):
        for extra in ([], ["--json"]):
            assert run(*(word.format(url) for word in line.split()), *extra).exit_code, line
    monkeypatch.setenv("EMBEDQ_URL", url)
    assert "EMBEDQ_URL" in run("config").stdout
    monkeypatch.setenv("EMBEDQ_PATH", url)
    assert run("stats").exit_code


@pytest.mark.parametrize(
    "text",
    [
        "cannot connect to postgresql://shop@db: refused by admin@example.org",
        "postgresql://shop@db:5432: refused, postgresql://a:1,b:2/shop?options=x:y",
        "run `psql 'postgresql://[::1]:5432'`",
        "write postgresql://user:password@host:5432/database, and %40 for @",
    ],
)
def test_text_without_a_password_is_not_masked(text):
    assert mask_passwords(text) == text


@pytest.mark.skipif(sys.platform != "linux", reason="only on Linux")
def test_the_process_title_has_no_password(postgres, env, tmp_path):
    url = protected_url(postgres)
    command = [*EMBEDQ, f"--db={url}", "put", "q", "-", "--lines", "--json"]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, env=env, cwd=tmp_path, **pipes) as process:
        process.stdin.write(b"one\n")
        process.stdin.flush()
        assert json.loads(process.stdout.readline())["queue"] == "q"
        title = Path(f"/proc/{process.pid}/cmdline").read_text().rstrip("\0").split("\0")
    assert process.returncode == 0
    assert title == [word.replace(ENCODED, "*") for word in command]


def test_the_suggested_commands_work_in_a_shell(postgres, embedq):
    url = postgres.create_database() + "&schema=queue"
    store = Command(url)
    store.ok("put", "q", "kept")
    dump, restore = re.findall("`(.*?)`", store.error("backup", "my copy.dump")[1]["hint"])
    amcheck = re.findall("`(.*?)`", store.error("check")[1]["hint"])[0]
    variables = {**os.environ, "PATH": f"{find_programs()}:{os.environ['PATH']}"}

    def shell(line):
        done = processes.run(["sh", "-c", line], env=variables, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr

    shell(f"{amcheck} && {dump}")
    execute(url.removesuffix("&schema=queue"), "DROP SCHEMA queue CASCADE")
    shell(restore)
    assert store.ok("get", "q") == "kept"
    assert shlex.split(redrive_command("1", url).strip("`"))[-1] == url


@pytest.mark.usefixtures("short_wait")
def test_a_host_that_accepts_no_connections(postgres_url, embedq):
    store = Command(postgres_url)
    with open_engine(postgres_url, maintenance=False):
        code, error = store.error("put", "q", "x")
        report = store.json("doctor")
    assert code == Exit.IN_USE
    assert f"process {os.getpid()} on {socket.gethostname()}" in error["message"]
    assert report["facts"]["host_reachable"] == "no"
    assert error["message"] in [finding["what"] for finding in report["findings"]]


def test_the_signature_ignores_other_commits_while_there_is_no_host(postgres, embedq):
    """Otherwise `get --timeout` would become the host again after each of them."""
    store = Command(postgres.new_schema())
    store.ok("put", "q", "x")
    view = open_reader(store.db)
    before = view.signature()
    execute(postgres.url("postgres"), "SELECT pg_current_xact_id()")
    assert view.signature() == before
    store.ok("put", "q", "x")
    assert view.signature() != before


def test_doctor_checks_the_server_as_an_ordinary_role(postgres, embedq, monkeypatch):
    import psycopg

    admin, url = postgres.url("postgres"), protected_url(postgres)
    Command(url).ok("put", "q", "x")

    def topics(suffix=""):
        findings = Command(url + suffix).json("doctor")["findings"]
        return {each["what"].split()[0] for each in findings} - {"queue"}

    assert topics() == {"fsync"}
    assert topics("&options=-csynchronous_commit%3Doff") == {"fsync", "synchronous_commit"}
    with closing(psycopg.connect(admin, replication="true")):
        assert topics() == {"fsync", "replication"}
    with psycopg.connect(admin) as old:
        old.execute("SELECT pg_current_xact_id()")
        assert "server" not in topics()
        monkeypatch.setattr(inspect, "OLD_TRANSACTIONS", 1)
        assert f"pg_terminate_backend({old.info.backend_pid})" in Command(url).ok("doctor")
    try:
        execute(admin, "ALTER SYSTEM SET autovacuum=off")
        execute(admin, "SELECT pg_reload_conf()")
        wait_until(lambda: "autovacuum" in topics())
    finally:
        execute(admin, "ALTER SYSTEM RESET autovacuum")
        execute(admin, "SELECT pg_reload_conf()")


def test_doctor_reports_a_transaction_pooler(postgres, embedq):
    pgbouncer = shutil.which("pgbouncer") or pytest.skip("PgBouncer is not installed")
    with postgres.pgbouncer(pgbouncer) as pooled:
        code, error = Command(pooled(postgres.new_schema())).error("doctor")
    assert code == Exit.USAGE
    assert "pooler in transaction mode" in error["message"]
