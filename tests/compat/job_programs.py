"""Programs with jobs that work on 0.2.0. The script runs them all and prints their results.

Its arguments are the paths or URLs of two stores that do not exist yet.
"""

from __future__ import annotations

import datetime as dt
import decimal
import functools
import json
import os
import pathlib
import subprocess
import sys
import uuid
from contextlib import suppress
from typing import TYPE_CHECKING

from embedq import Broker, JobFailed, RetryPolicy, step
from embedq.metrics import Collector

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path
    from uuid import UUID

    from event_types import Event
    from never_imported import Settings

ONCE = RetryPolicy(max_attempts=1)
TIMEOUT_S = 60
ORDER_ID = "12345678-1234-5678-1234-567812345678"
MODULES = {
    "event_types.py": "from typing import TypedDict\nclass Event(TypedDict):\n    id: int\n",
    "never_imported.py": "Settings = dict\n",
}
PROGRAMS = {}


def program(function):
    PROGRAMS[function.__name__] = function
    return function


def run(broker, function, *args, **kwargs):
    job = broker.job(function, name=function.__name__, retry=ONCE)
    return job.enqueue(*args, **kwargs).result(TIMEOUT_S)


@program
def string_for_a_type_that_is_imported_for_checking(broker):
    def ship(order: UUID, *, label: Path):
        return [uuid.UUID(order).hex, label.endswith(".pdf")]

    return run(broker, ship, ORDER_ID, label="a.pdf")


@program
def lists_for_a_sequence_of_tuples(broker):
    def extend(rows: Sequence[tuple[int, int]]):
        return [row + [0] for row in rows]  # noqa: RUF005

    return run(broker, extend, [[1, 2]])


@program
def typed_dict_argument_with_other_keys(broker):
    def keys(event: Event):
        return sorted(event)

    return run(broker, keys, {"id": 1, "source": "web"})


@program
def typed_dict_result_with_other_keys(broker):
    def fetch() -> Event:
        return {"id": 1, "source": "web"}

    def forward() -> Sequence[Event]:
        return [step("fetch", fetch)]

    return run(broker, forward)


@program
def json_argument_imports_no_module(broker):
    def configure(settings: Settings) -> Settings | None:
        assert settings == {"a": 1.5}

    run(broker, configure, {"a": 1.5})
    return "never_imported" in sys.modules


@program
def step_with_an_undecodable_annotation(broker):
    def charge() -> dict[str, str | dt.date | decimal.Decimal]:
        return {"id": "ch_1", "day": dt.date.min, "amount": decimal.Decimal("1.50")}

    def make_folder() -> os.PathLike[str]:
        return pathlib.Path("reports")

    def pay():
        step("folder", make_folder)
        payment = step("charge", charge)
        return [payment["id"], payment["day"], str(decimal.Decimal(payment["amount"]) * 2)]

    return run(broker, pay)


@program
def result_with_an_undecodable_annotation(broker):
    def next_run() -> dt.date | dt.datetime:
        return dt.date.min

    return run(broker, next_run)


@program
def class_as_a_namespace(broker):
    class School:
        @staticmethod
        @broker.job(retry=ONCE)
        def grade(cls, year):  # noqa: PLW0211
            return f"{cls} {year}"

        @broker.job(retry=ONCE)
        def count(self, year):
            return year

    handles = [School.grade.enqueue("5b", 2026), School().count.enqueue(None, year=2027)]
    return [handle.result(TIMEOUT_S) for handle in handles]


@program
def direct_call_of_a_method_with_an_explicit_self(broker):
    class Archive:
        @broker.job
        def prune(self, days):
            return days

    archive = Archive()
    return archive.prune(archive, 3)


@program
def string_for_a_parameter_of_a_callable_object(broker):
    class Reminder:
        def __call__(self, day: dt.date):
            return dt.date.fromisoformat(day).year

    return (
        broker.job(Reminder(), name="remind", retry=ONCE).enqueue("2026-01-02").result(TIMEOUT_S)
    )


@program
def limit_key_that_names_a_supplied_parameter(broker):
    def with_session(function):
        @functools.wraps(function)
        def wrapper(*args, **kwargs):
            return function("session", *args, **kwargs)

        return wrapper

    @broker.job(concurrency_per_key=1, limit_key=lambda session, tenant: tenant)
    @with_session
    def sync(session=None, tenant=""):
        return [session, tenant]

    handle = sync.enqueue(tenant="acme")
    return [handle.result(TIMEOUT_S), handle.status().headers["limit-key"]]


@program
def redrive_by_id_of_calls_with_one_unique_key(broker):
    outage = [True]

    @broker.job(retry=ONCE)
    def refresh():
        assert not outage
        return "done"

    for _ in range(2):
        with suppress(JobFailed):
            refresh.using(unique_key="k").enqueue().result(TIMEOUT_S)
    outage.clear()
    queue = broker.queue(refresh.queue)
    queue.pause()
    receipts = [queue.dead.redrive(letter.id)[0] for letter in queue.dead.list()]
    queue.resume()
    return [broker.get_job(receipt.id).result(TIMEOUT_S) for receipt in receipts]


@program
def redrive_command_with_a_held_unique_key(broker):
    job = broker.job(lambda: 1 / 0, name="report", retry=ONCE).using(unique_key="k")
    with suppress(JobFailed):
        job.enqueue().result(TIMEOUT_S)
    job.using(delay="1h").enqueue()
    command = [
        sys.executable,
        "-m",
        "embedq",
        "--db",
        sys.argv[1],
        "dead",
        "redrive",
        "report",
        "--all",
    ]
    return subprocess.run(command, capture_output=True, check=False).returncode


@program
def backlog_metric_without_a_running_application(_broker):
    with Broker(sys.argv[2]) as application:
        application.queue("orders").put("a")
    observer = Broker(sys.argv[2])
    metrics = {metric.name: metric for metric in Collector(observer).collect()}
    observer.stop()
    return metrics["embedq_backlog_messages"].samples[0].value


def main():
    for name, source in MODULES.items():
        pathlib.Path(name).write_text(source)
    sys.path.insert(0, str(pathlib.Path.cwd()))
    results = {}
    with Broker(sys.argv[1], durability="normal") as broker:
        for name, function in PROGRAMS.items():
            try:
                results[name] = {"result": repr(function(broker))}
            except Exception as error:  # noqa: BLE001 - the test reports it
                results[name] = {"error": repr(error)}
    json.dump(results, sys.stdout, indent=1)


if __name__ == "__main__":
    main()
