"""Databases that earlier versions wrote, and the checks that nothing in them was lost."""

import asyncio
import json
import shutil
import signal
import sqlite3
import subprocess
import sys
from contextlib import closing
from itertools import chain
from pathlib import Path
from typing import NamedTuple

import pytest

from embedq import (
    Broker,
    Empty,
    InvalidPayload,
    JobCancelled,
    JobFailed,
    JobStatus,
    RetryPolicy,
    first,
    gather,
    step,
    wait_for,
)
from tests.compat.journal_programs import ONCE, Patch
from tests.polling import wait_until
from tests.processes import TIMEOUT_S
from tests.released import VERSIONS, format_of, since
from tests.web.api_harness import Api, assert_problem

APPLICATION = Path(__file__).with_name("old_application.py")
#: The features of the application, by the first release that has them.
FEATURES = {
    "0.2.0": ("limits", "key limits", "jobs", "deletion"),
    "0.3.0": ("workflows",),
    "0.5.0": ("logs", "failure handlers", "debounce", "first"),
    "0.6.0": ("fairness",),
    "0.7.0": (
        "redrives",
        "group starts",
        "attempt limits",
        "moved jobs",
        "signal keys",
        "debounce failures",
        "unset fields",
    ),
    "0.8.0": ("start markers", "call timeouts"),
    "0.10.0": ("marked results",),
}


def _kind(version, *more):
    added = (names for release, names in FEATURES.items() if version in since(release))
    return version, format_of(version), (*chain.from_iterable(added), *more)


#: By name: the version that writes the file, its format, and the features that it uses.
KINDS = {
    **{f"{version} killed": _kind(version, "kill") for version in since("0.2.0")},
    **{version: _kind(version) for version in VERSIONS},
    "0.2.0 without job tables": ("0.2.0", 2, ("limits", "deletion")),
    "format 1": ("format 1", 1, ()),
}
#: The keys of `meta` that each host changes.
_PER_HOST = ("epoch", "clean", "seq_reserved", "origin", "wal_salt", "death:", "intact_in_boot")


class OldFile(NamedTuple):
    """A database that tests copy."""

    path: Path
    format: int
    features: tuple[str, ...]
    ids: dict[str, object]

    def copy_to(self, path):
        """Replace the database at `path` with a copy."""
        for suffix in ("", "-wal", "-shm", ".lock"):
            Path(f"{path}{suffix}").unlink(missing_ok=True)
            if suffix != "-shm" and Path(f"{self.path}{suffix}").exists():
                shutil.copy(f"{self.path}{suffix}", f"{path}{suffix}")
        return path

    def assert_whole(self, path):
        """Host the database at `path`, and use everything that the application stored."""
        broker = Broker(path, durability="normal")
        with broker:
            _assert_messages(broker, self.ids)
            if "deletion" in self.features:
                assert not [name for name in broker.backend.admin.queues() if "." in name]
                broker.queue("new").put("x")
                assert broker.backend.existing_queue("new").id > self.ids["deleted queue"]
            for feature in self.features:
                if feature not in {"deletion", "kill"}:
                    _CHECKS[feature](broker, self.ids)


def write(folder, kind, environments, url=None):
    """Run the application with the version that `kind` names, on a new file or on `url`."""
    version, number, features = KINDS[kind]
    path, env = url or folder / "q.db", environments[version]
    command = [sys.executable, APPLICATION, path, *features]
    done = subprocess.run(
        command, cwd=folder, env=env, capture_output=True, timeout=120, check=False
    )
    assert done.returncode == (-signal.SIGKILL if "kill" in features else 0), done.stderr.decode()
    return OldFile(path, number, features, json.loads(done.stdout))


def dump(path):
    """Return the format version, the schema and all rows, except what each host changes."""
    with closing(sqlite3.connect(f"file:{path}?mode=ro", uri=True)) as db:
        assert db.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
        objects = db.execute("SELECT type,name,sql FROM sqlite_schema ORDER BY name").fetchall()
        rows = {
            name: db.execute(f"SELECT * FROM {name}").fetchall()
            for type_, name, _ in objects
            if type_ == "table"
        }
        rows["meta"] = [row for row in rows["meta"] if not row[0].startswith(_PER_HOST)]
        return {"format": db.execute("PRAGMA user_version").fetchone()[0], "": objects, **rows}


def _assert_messages(broker, ids):
    orders = broker.queue("orders")
    again = orders.put("again", dedup_key="once")
    assert (again.id, again.duplicate) == (ids["waiting"], True)
    received = {
        (each.body, each.attempt, *each.headers.items())
        for each in (orders.get(TIMEOUT_S), orders.get(TIMEOUT_S))
    }
    assert received == {("retry", 2), ("waiting", 1, ("k", "v"))}
    (letter,) = orders.dead.list()
    assert (letter.id, letter.reason, letter.detail) == (ids["dead"], "rejected", "invalid")


def _assert_limits(broker, _ids):
    limited, admin = broker.queue("limited"), broker.backend.admin
    (limit,) = admin.limits("limited", "default")
    assert limit.rate.count == 2
    with pytest.raises(Empty):  # both deliveries of the period are used
        limited.get(0)
    admin.set_limits("limited", "default", [])
    assert limited.get(0).body == "c"


def _assert_key_limits(broker, ids):
    """Tenant "a" has used its one call of the period."""
    notify = broker.job(lambda tenant: tenant, name="notify", rate_per_key="1/1d", limit_key=str)
    assert notify.enqueue("b").result(TIMEOUT_S) == "b"
    assert broker.get_job(ids["over the limit"]).status().state == "queued"


def _assert_fairness(broker, _ids):
    tenants = broker.queue("tenants")
    tenants.resume()
    order = [tenants.get(TIMEOUT_S).body for _ in range(3)]
    assert order in (["a1", "b1", "a2"], ["b1", "a1", "a2"])  # a restart shuffles the keys


def _assert_jobs(broker, ids):
    others = {"workflows", "logged", "charge", "mark_unpaid", "reindex", "review"}
    others |= {"exports", "refunds", "subscription", "render", "transfer", "timeouts"}
    others |= {"notify", "results"}
    states = {job.id: job.state for job in broker.jobs.list() if job.queue not in others}
    expected = {ids[state]: state for state in ("succeeded", "failed", "delayed", "cancelled")}
    assert states == expected | {ids["scheduled"]: "succeeded"}
    assert [broker.get_job(ids[name]).result(0) for name in ("succeeded", "scheduled")] == [42, 14]
    with pytest.raises(JobCancelled):
        broker.get_job(ids["cancelled"]).result(0)
    failed = broker.get_job(ids["failed"]).status()
    assert ([each.name for each in failed.steps], failed.progress.done) == (["multiply"], 1)
    (schedule,) = broker.jobs.schedules()
    assert (schedule.name, schedule.paused, schedule.last_job_id) == (
        "leap",
        True,
        ids["scheduled"],
    )

    @broker.job(name="double")
    def double(n: int) -> int:
        return step("multiply", lambda: 3 * n)

    held = double.using(unique_key="held").enqueue(1)
    assert (held.id, held.duplicate) == (ids["delayed"], True)
    assert double.using(unique_key="free").enqueue(1).result(TIMEOUT_S) == 3
    assert broker.jobs.run_schedule("leap").result(TIMEOUT_S) == 21
    broker.queue("double").pause()
    broker.queue("double").dead.redrive(all=True)
    assert double.using(unique_key="failed").enqueue(1).duplicate
    broker.queue("double").resume()
    assert broker.get_job(ids["failed"]).result(TIMEOUT_S) == -2  # the stored step


def _assert_workflows(broker, ids):
    handle = broker.get_job(ids["suspended"])
    broker.queue("workflows").pause()  # until both jobs are declared
    child = broker.job(lambda n: -n, name="child", queue="workflows")

    @broker.job(name="parent", queue="workflows")
    def parent() -> list[int]:
        return [*gather("children", map(child.call, (1, 2))), wait_for("first"), wait_for("last")]

    broker.queue("workflows").resume()
    # A salvaged job runs again before it is suspended.
    wait_until(lambda: getattr(handle.status().waiting_for, "name", None) == "last")
    handle.signal("last", 4)
    assert handle.result(TIMEOUT_S) == [1, 2, 3, 4]  # the stored results and signal


def _assert_logs(broker, ids):
    records = broker.get_job(ids["logged"]).logs()
    assert [(each.attempt, each.level, each.message) for each in records] == [
        (1, "INFO", "attempt 1"),
        (2, "INFO", "attempt 2"),
    ]


def _assert_failure_handlers(broker, ids):
    # This process does not declare the handler, so only the stored declaration can enqueue it.
    broker.jobs.run_now([ids["unpaid later"]])
    broker.queue("charge").get(TIMEOUT_S).reject("declined")

    @broker.job(name="mark_unpaid")
    def mark_unpaid(job: JobStatus) -> list[object]:
        return [job.id, job.args, job.reason]

    broker.queue("mark_unpaid").resume()
    calls, reason = broker.jobs.list(name="mark_unpaid"), "rejected: declined"
    assert sorted(broker.get_job(each.id).result(TIMEOUT_S) for each in calls) == sorted(
        [[ids["unpaid"], [1], reason], [ids["unpaid later"], [2], reason]]
    )


def _assert_debounce(broker, ids):
    assert broker.get_job(ids["debounced"]).status().args == [2]
    reindex = broker.job(lambda revision: revision, name="reindex")
    handle = reindex.using(unique_key="readme", debounce=0).enqueue(3)
    assert (handle.id, handle.result(TIMEOUT_S)) == (ids["debounced"], 3)


def _assert_first(broker, ids):
    @broker.job(name="review")
    def review() -> list[object]:
        draft = first("draft", signals=["approve", "reject"])
        return [draft, first("final", signals=["approve", "withdraw"])]

    handle = broker.get_job(ids["review"])
    wait_until(lambda: getattr(handle.status().waiting_for, "name", None) == "final")
    handle.signal("approve", "board")
    assert handle.result(TIMEOUT_S) == [("reject", "legal"), ("approve", "board")]


def _drain(queue, group):
    return [each.body for each in queue.get_many(10, timeout=0, group=group, auto_ack=True)]


def _assert_redrives(broker, _ids):
    invoices = broker.queue("invoices")
    assert (_drain(invoices, "billing"), _drain(invoices, "mail")) == ([], ["redriven"])
    (letter,) = broker.queue("bounded").dead.list()
    assert (letter.body, letter.reason) == (b"older", "dropped")


def _assert_group_starts(broker, _ids):
    unused, skipped = broker.queue("unused"), broker.queue("skipped")
    assert _drain(unused, "mail") == _drain(unused, "audit") == ["backlog"]
    assert _drain(skipped, "late") == []
    assert _drain(skipped, "new") == ["backlog"]


def _assert_attempt_limits(broker, _ids):
    for name, limits in {"uploads": [7], "exports": [2, 9]}.items():
        queue = broker.queue(name)
        queue.resume()
        assert [queue.get(TIMEOUT_S).max_attempts for _ in limits] == limits


def _assert_moved_jobs(broker, ids):
    api = Api.wsgi(broker)
    assert broker.jobs.status(api.enqueue("shop.ship").json()["id"]).queue == "shipping"
    again = api.enqueue("shop.refund", key="once").json()
    assert (again["id"], again["duplicate"]) == (ids["shop.refund"], True)
    assert_problem(api.enqueue("shop.remind", key="once"), 410)


def _assert_signal_keys(broker, ids):
    broker.job(lambda payments: [*payments, wait_for("paid")], name="subscription")
    handle = broker.get_job(ids["subscription"])
    assert handle.signal("paid", 10, dedup_key="january")
    assert handle.signal("paid", 20, dedup_key="february")
    assert handle.result(TIMEOUT_S) == [10, 20]


def _assert_debounce_failures(broker, ids):
    """The stored failures reach the limit, so the call fails instead of being superseded."""
    render = broker.job(lambda: "done", name="render", retry=RetryPolicy(max_attempts=2))
    assert render.using(unique_key="readme", debounce=0).enqueue().result(TIMEOUT_S) == "done"
    status = broker.get_job(ids["render"]).status()
    assert (status.state, status.attempts) == ("failed", 1)


def _assert_unset_fields(broker, _ids):
    assert broker.queue("patches", Patch).get(TIMEOUT_S).body.model_fields_set == {"email"}


def _assert_start_markers(broker, ids):
    starts = []

    @broker.job(name="transfer", at_most_once=True)
    def transfer(outcome: str) -> None:
        starts.append(outcome)

    for outcome, id_ in ids["transfers"].items():
        with pytest.raises(JobFailed):
            broker.get_job(id_).result(TIMEOUT_S)
        assert outcome not in starts
        broker.jobs.redrive([id_])
        broker.get_job(id_).result(TIMEOUT_S)
    assert starts == list(ids["transfers"])


def _assert_call_timeouts(broker, ids):
    @broker.job(name="with timeout", queue="timeouts", retry=ONCE)
    async def endless() -> None:
        await asyncio.Event().wait()

    @broker.job(name="without timeout", queue="timeouts", retry=ONCE, timeout=0.001)
    async def slow() -> str:
        return await asyncio.sleep(0.1, "done")

    broker.queue("timeouts").resume()
    with pytest.raises(JobFailed, match="Timeout"):
        broker.get_job(ids["with timeout"]).result(TIMEOUT_S)
    assert broker.get_job(ids["without timeout"]).result(TIMEOUT_S) == "done"


def _assert_marked_results(broker, ids):
    @broker.job(name="count", queue="results")
    def count() -> int: ...

    with pytest.raises(InvalidPayload, match="does not match its return annotation"):
        broker.get_job(ids["mismatch"]).result(0)
    assert broker.get_job(ids["mismatch"]).status().result == "many"


_CHECKS = {
    "limits": _assert_limits,
    "key limits": _assert_key_limits,
    "jobs": _assert_jobs,
    "workflows": _assert_workflows,
    "logs": _assert_logs,
    "failure handlers": _assert_failure_handlers,
    "debounce": _assert_debounce,
    "first": _assert_first,
    "fairness": _assert_fairness,
    "redrives": _assert_redrives,
    "group starts": _assert_group_starts,
    "attempt limits": _assert_attempt_limits,
    "moved jobs": _assert_moved_jobs,
    "signal keys": _assert_signal_keys,
    "debounce failures": _assert_debounce_failures,
    "unset fields": _assert_unset_fields,
    "start markers": _assert_start_markers,
    "call timeouts": _assert_call_timeouts,
    "marked results": _assert_marked_results,
}
