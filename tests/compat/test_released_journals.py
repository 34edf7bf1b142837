"""The workflows of `journal_programs` continue across an upgrade."""

import json
import shutil
import subprocess
import sys
import time
from contextlib import closing
from functools import cache, partial

import pytest

from embedq import Broker
from embedq.cli.database import open_backend
from embedq.cli.options import GlobalOptions
from embedq.clock import VirtualClock
from embedq.storage.inspect import check
from embedq.storage.salvage import salvage
from embedq.web.application import Dashboard
from embedq.web.security import AccessPolicy
from embedq.web.source import FileSource
from tests.app.postgres_cluster import execute
from tests.cli.conftest import Command
from tests.compat import journal_programs
from tests.compat.journal_programs import Application, workflows_of
from tests.compat.old_files import dump
from tests.compat.stores import LAST_MIXED_HOST, stores_of, stores_since
from tests.released import before, format_of, since
from tests.web.harness import TOKEN, Client

pytestmark = pytest.mark.slow

STORES = stores_since("0.3.0")
WORKERS_OF_A_LATER_HOST = [each for each in before(LAST_MIXED_HOST) if each in since("0.4.0")]


@pytest.fixture(scope="module")
def run_release(tmp_path_factory, release_envs):
    def run(release, location, role):
        command = [sys.executable, journal_programs.__file__, location, role]
        folder, env = tmp_path_factory.mktemp("cwd"), release_envs[release]
        return json.loads(subprocess.check_output(command, cwd=folder, env=env, timeout=120))

    return run


@pytest.fixture(scope="module")
def suspended_file(tmp_path_factory, run_release):
    """A function that copies a release's file to a path, and returns the release's output."""

    @cache
    def write(release):
        original = tmp_path_factory.mktemp("old") / "q.db"
        return original, run_release(release, original, "host")

    def copy(release, path):
        original, output = write(release)
        shutil.copy(original, path)
        return output

    return copy


@pytest.fixture
def suspended(release, store, location, run_release, suspended_file):
    if store == "postgres":
        return run_release(release, location, "host")
    return suspended_file(release, location)


def assert_outcomes(release, ids, results, effects):
    workflows = workflows_of(release)
    assert results == {name: result for name, (result, _) in workflows.items()}
    expected = [f"{ids[name]}: {each}" for name, (_, calls) in workflows.items() for each in calls]
    if release == "0.3.0":  # it does not store a step if another task suspends the job
        concurrent = (ids["branches"], ids["one_of_two_signals"])
        repeatable = {each for each in effects if each.startswith(concurrent)}
        effects = [*repeatable, *(each for each in effects if each not in repeatable)]
    assert sorted(effects) == sorted(expected)


def assert_finish(release, location, suspended):
    """Run the workflows to their end, after the deadlines of the stored sleeps and backoffs."""
    broker = Broker(location, clock=VirtualClock(time.time() + 7200), durability="normal")
    application = Application(broker, workflows_of(release), 0, suspended["effects"])
    with broker:
        results = application.finish(suspended["ids"])
    assert_outcomes(release, suspended["ids"], results, application.effects)


@pytest.mark.parametrize(("release", "store"), STORES)
def test_suspended_workflows_finish(release, location, suspended, caplog):
    assert_finish(release, location, suspended)
    assert [each.message for each in caplog.records if each.name.startswith("embedq.jobs")] == []


@pytest.mark.parametrize("has_header", [True, False])
@pytest.mark.parametrize("release", since("0.4.0"))
def test_salvaged_workflows_finish(suspended_file, path, release, has_header):
    suspended, salvaged = suspended_file(release, path), path.with_name("salvaged.db")
    if not has_header:
        with path.open("r+b") as file:
            file.write(bytes(4096))
    report = salvage(path, salvaged)
    assert (report.whole, report.dropped) == (has_header, {})
    assert check(salvaged).findings == []
    assert_finish(release, salvaged, suspended)


def read_everything(location, ids):
    """Run the commands and visit the pages that need no host, and return the jobs by name."""
    run = Command(location)
    for command in (
        "jobs list",
        "jobs list --state suspended",
        f"jobs list --parent {ids['task_group']}",
        "jobs list --search declined",
        "jobs count",
        "jobs stats",
        "peek q",
        "queues",
        "stats",
        "export",
    ):
        run.ok(*command.split())
    with closing(
        FileSource(location, partial(open_backend, GlobalOptions(db=location)))
    ) as source:
        client = Client(Dashboard(source, AccessPolicy(token=TOKEN)))
        for url in ("/", "/jobs", "/dead", "/workers"):
            client.page(url)
        for id_ in ids.values():
            client.page("/job", id=id_)
    jobs = {name: run.json("jobs", "show", id_) for name, id_ in ids.items()}
    fields = ("state", "steps", "waiting_for")
    return {name: {field: job[field] for field in fields} for name, job in jobs.items()}


@pytest.mark.parametrize(("release", "store"), stores_since("0.4.0"))
def test_store_is_read_and_copied_unchanged(release, store, location, suspended, tmp_path):
    def state():
        if store == "sqlite":
            return dump(location)["format"], dump(location)
        return execute(location, "SELECT format,* FROM host")[0]

    original, copy = state(), tmp_path / "copy.db"
    shown = read_everything(location, suspended["ids"])
    assert shown["stored_error"]["waiting_for"]["name"] == "go"
    assert shown["backoff"]["waiting_for"]["kind"] == "retry"
    Command(copy).ok("copy", str(location), str(copy))
    assert (state(), original[0]) == (original, format_of(release))
    assert read_everything(copy, suspended["ids"]) == shown
    assert_finish(release, copy, suspended)


@pytest.mark.parametrize(("release", "store"), stores_of(WORKERS_OF_A_LATER_HOST))
def test_workflows_that_two_releases_have_stored_finish(
    release, location, run_release, released_process
):
    """Up to 0.10.0, a worker could be older than its host, and then stored other records."""
    with released_process(LAST_MIXED_HOST, location, "host") as host:
        suspended = run_release(release, location, "client")
        host("broker.stop()")
    assert_finish(release, location, suspended)
