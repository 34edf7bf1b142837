"""Workflows that a release has left suspended or failed finish with the current code."""

import json
import shutil
import subprocess
import sys
import time
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import NamedTuple

import pytest

from embedq import Broker, JobFailed
from embedq.cli.database import open_backend
from embedq.cli.options import GlobalOptions
from embedq.clock import VirtualClock
from embedq.storage.inspect import check
from embedq.storage.salvage import salvage
from embedq.web.application import Dashboard
from embedq.web.security import AccessPolicy
from embedq.web.source import FileSource
from tests.cli.conftest import Command
from tests.compat import workflow_programs
from tests.compat.old_files import dump
from tests.compat.stores import LAST_MIXED_HOST, POSTGRES_RELEASES
from tests.compat.workflow_programs import FAILED, SUSPENDED, Application
from tests.processes import TIMEOUT_S
from tests.released import format_of, since
from tests.web.harness import TOKEN, Client, text_of

pytestmark = pytest.mark.slow

CHILD = {"b": [2, 3]}


class Stored(NamedTuple):
    path: Path
    ids: dict[str, str]


def run_release(path, env, role, folder=None):
    command = [sys.executable, workflow_programs.__file__, path, role]
    output = subprocess.check_output(command, cwd=folder or path.parent, env=env, timeout=120)
    return Stored(path, json.loads(output))


@pytest.fixture(scope="module", params=since("0.3.0"))
def release(request):
    return request.param


@pytest.fixture(scope="module")
def released_file(tmp_path_factory, release_envs, release):
    return run_release(tmp_path_factory.mktemp("old") / "q.db", release_envs[release], "host")


@pytest.fixture(scope="module")
def file_of_two_releases(tmp_path_factory, release_envs, release, released_process):
    """The same workflows, which the release has run as a client of a later host."""
    path = tmp_path_factory.mktemp("mixed") / "q.db"
    with released_process(LAST_MIXED_HOST, path, "host") as host:
        written = run_release(path, release_envs[release], "client")
        host("broker.stop()")
    return written


@pytest.fixture(params=["released_file", "file_of_two_releases"])
def stored(request, path, release):
    source = request.getfixturevalue(request.param)
    return source._replace(path=shutil.copy(source.path, path))


@contextmanager
def upgraded(path, **changes):
    """Run the repaired application after the deadline of every stored sleep."""
    broker = Broker(path, clock=VirtualClock(time.time() + 7200), durability="normal")
    application = Application(broker, repaired=True)
    vars(application).update(changes)
    with broker:
        yield broker, application.effects


def assert_finish(path, ids):
    with upgraded(path) as (broker, effects):
        handles = {name: broker.get_job(ids[name]) for name in SUSPENDED}
        for handle in handles.values():
            handle.signal("go", "went")
        assert {name: handle.result(TIMEOUT_S) for name, handle in handles.items()} == {
            "in_a_gather": [1, CHILD],
            "nested": ["before", [1, CHILD]],
            "in_a_sleep": "after",
            "for_a_signal": ["before", "went"],
            "after_a_caught_error": "wallet",
            "with_used_attempts": 1,
            "retained": 1,
            "after_a_redrive": True,
        }
    assert check(path).findings == []
    return effects


def test_suspended_workflows_finish(stored, release):
    effects = assert_finish(*stored)
    (redriven_id,) = (each for each in effects if isinstance(each, str) and len(each) > 10)
    expected = [CHILD, CHILD, "after", 1, 2, 3, 1, 2, 3, redriven_id]
    if release == "0.3.0":  # it did not store the error of the card, so that step runs once more
        expected.append("card")
    assert sorted(effects, key=str) == sorted(expected, key=str)
    history = Command(stored.path).ok("export", "retained", "--history").splitlines()
    assert [json.loads(row)["attempt"] for row in history] == [1, 2, 1, 2, 3]


@pytest.mark.parametrize("has_header", [True, False])
def test_salvaged_workflows_finish(stored, path, has_header):
    if not has_header:
        with path.open("r+b") as file:
            file.write(bytes(4096))
    assert salvage(path, path.with_name("salvaged.db")).dropped == {}
    assert "before" not in assert_finish(path.with_name("salvaged.db"), stored.ids)


REDRIVES = [
    ("handled_timeout", "timed out", []),
    ("handled_timeout_before_its_own", "timed out", []),
    ("unhandled_timeout", "went", []),
    ("handled_failure", "refunded", []),
    ("unhandled_failure", ["packed", "shipped"], ["shipped"]),
    ("unhandled_nested_failure", [["packed", "shipped"]], ["shipped"]),
    ("unhandled_after_handled", ["by sea"], ["by sea"]),
]


@pytest.mark.parametrize(("name", "result", "effects"), REDRIVES)
def test_redrive_reopens_only_the_failure_that_ended_the_job(stored, name, result, effects):
    with upgraded(stored.path) as (broker, found):
        broker.join(TIMEOUT_S)
        found.clear()
        handle = broker.get_job(stored.ids[name])
        broker.queue("q").dead.redrive(handle.id)
        broker.join(TIMEOUT_S)
        assert handle.signal("go", "went") == (name == "unhandled_timeout")
        assert handle.result(TIMEOUT_S) == result
        assert [
            each for each in found if each in ("packed", "shipped", "by air", "by sea")
        ] == effects


@pytest.mark.parametrize("version", POSTGRES_RELEASES)
def test_redrives_in_postgres(release_envs, version, postgres_url, tmp_path):
    stored = run_release(postgres_url, release_envs[version], "host", tmp_path)
    for case in REDRIVES:
        test_redrive_reopens_only_the_failure_that_ended_the_job(stored, *case)


@pytest.mark.parametrize("arguments", [[2, CHILD], [CHILD, 1], [1, {"b": [2, 4]}]], ids=str)
def test_changed_gather_is_refused(stored, arguments):
    with (
        upgraded(stored.path, arguments=arguments) as (broker, _),
        pytest.raises(JobFailed, match="UsageError"),
    ):
        broker.get_job(stored.ids["in_a_gather"]).result(TIMEOUT_S)


def test_commands_and_dashboard_read_an_unmigrated_file(released_file, release, path):
    ids, run = released_file.ids, Command(shutil.copy(released_file.path, path))
    before = dump(path)
    shown = {name: run.json("jobs", "show", id_) for name, id_ in ids.items()}
    assert {name: job["state"] for name, job in shown.items()} == {
        **dict.fromkeys(SUSPENDED, "suspended"),
        **dict.fromkeys(FAILED, "failed"),
    }
    assert shown["for_a_signal"]["waiting_for"]["name"] == "go"
    for command in (
        "jobs list",
        "jobs list --state suspended",
        f"jobs list --parent {ids['nested']}",
        "jobs list --search shipped",
        "jobs count",
        "jobs stats",
        "dead list q",
        "peek q",
        "queues",
        "stats",
        "history",
        "export",
        "export --dead",
        "export --history",
        "check",
        f"backup {path.with_name('backup.db')}",
    ):
        run.ok(*command.split())
    with closing(FileSource(path, partial(open_backend, GlobalOptions(db=path)))) as source:
        client = Client(Dashboard(source, AccessPolicy(token=TOKEN)))
        for url in ("/", "/jobs", "/dead", "/schedules", "/workers"):
            client.page(url)
        client.page("/queue", name="q")
        for id_ in ids.values():
            client.page("/job", id=id_)
        client.page("/message", id=ids["retained"])
        assert "go" in text_of(client.page("/job", id=ids["for_a_signal"])).split()
    assert dump(path) == dump(path.with_name("backup.db")) == before
    assert before["format"] == format_of(release)
