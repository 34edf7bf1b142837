"""After a year of the same work, the tables, the file and the memory have a steady size."""

import gc
import logging
import sqlite3
import types
from collections import Counter, deque
from contextlib import suppress
from datetime import timedelta
from functools import partial
from itertools import count
from threading import Thread

import pytest

import embedq
from embedq.limits import Limits
from embedq.storage.postgres.connection import PostgresConnection
from embedq.storage.postgres.readers import ConnectionPool
from embedq.storage.schema import TABLES
from tests.growth.deployment import START, Deployment

pytestmark = pytest.mark.slow

CYCLE = timedelta(weeks=2)
CYCLES = 26
#: The peak of the last quarter must not exceed that of the second.
EARLY, LATE = range(7, 13), range(20, 26)
#: Tables that this application leaves empty, or empties within a maintenance pass.
UNUSED = {"stage", "sink", "outbox_key", "outbox_report", "redaction", "job_cancellation"}
#: Objects of the whole process, connections with their caches, and threads, which use real time.
NOT_COUNTED = (
    *(type, types.ModuleType, types.CodeType, logging.Logger),
    *(sqlite3.Connection, PostgresConnection, ConnectionPool, Thread),
)

log = logging.getLogger("shop")


class Records:
    """What the application remembers from one host to the next."""

    def __init__(self):
        self.finished = Counter()
        self.numbers = count(100_000)
        self.waiting = ()


class Shop:
    """An application that uses each feature in every cycle, and never repeats a key or a name."""

    def __init__(self, records, broker):
        self.broker = broker
        self.records = records
        self.finished = records.finished
        self.events = broker.queue("events", retain="3d", dedup_window="1h")
        self.unread = broker.queue("unread")
        for group in ("audit", "search"):
            self.events.consumer(self.index, group=group, name=group)
        options = {"job_logs": "INFO", "result_ttl": "20d", "queue": "jobs", "retain": "2d"}
        retry = embedq.RetryPolicy(max_attempts=2, base="1s", jitter="none")
        self.charge = broker.job(self.charge, retry=retry, **options | {"result_ttl": "1s"})
        self.refund = broker.job(self.refund, retry=retry, **options)
        self.refund.on_failure(self.report_failure)
        self.order = broker.job(self.order, **options)
        self.purged = broker.job(self.purged, job_logs="INFO")
        self.vendor = broker.quota("vendor", rate="100/min", rate_per_key="5/min")
        self.refresh = broker.job(self.refresh, quota=self.vendor, limit_key=str, **options)
        self.mail = broker.job(
            self.mail, rate="100/min", rate_per_key="5/min", concurrency_per_key=1, limit_key=str
        )
        self.digest = broker.job(self.digest, **options)
        broker.schedule(every="7d")(self.digest)
        endless = embedq.RetryPolicy(max_attempts=None, base="7d", cap="7d", jitter="none")
        self.deliver = broker.job(self.deliver, retry=endless, **options)
        self.jobs = broker.queue("jobs")

    def key(self):
        return f"key-{next(self.records.numbers)}"

    def index(self, body: bytes) -> None:
        self.finished["index"] += 1

    def charge(self, key: str) -> str:
        log.warning("charging %s", key)
        if embedq.current_job().attempt == 1:
            raise ConnectionError(key)
        self.finished["charge"] += 1
        return key

    def refund(self, key: str) -> None:
        embedq.current_job().progress(1, 2)
        embedq.step("notify", str, key)
        log.warning("refunding %s", key)
        embedq.step("pay", int, key)

    def report_failure(self, job) -> None:
        self.finished["report_failure"] += 1

    def order(self, key: str, *, is_first: bool = True) -> None:
        with suppress(ValueError):
            embedq.step("look up", int, key)
        embedq.gather("mails", [self.mail.call(key), self.mail.call(f"{key}-copy")])
        if is_first:
            embedq.sleep("pause", "1s")
            embedq.continue_as(self.order.call(key, is_first=False))
        embedq.wait_for("paid")
        self.finished["order"] += 1

    def purged(self, key: str) -> None:
        log.warning("waiting for %s", key)
        embedq.step("reserve", str, key)
        embedq.wait_for("paid")

    def refresh(self, key: str) -> None:
        self.finished["refresh"] += 1

    def mail(self, key: str) -> None:
        self.finished["mail"] += 1

    def digest(self) -> None:
        self.finished["digest"] += 1

    def deliver(self) -> None:
        log.warning("delivering")
        raise ConnectionError("the service is down")

    def work(self):
        """Enqueue the work of one cycle, and finish what has waited since the last."""
        broker, key = self.broker, self.key
        if self.records.waiting:
            paid, cancelled, schedule = self.records.waiting
            broker.get_job(paid).signal("paid")
            broker.get_job(cancelled).cancel(cleanup=True)
            broker.jobs.remove_schedule(schedule)
            self.vendor.reset(key=schedule)
        self.jobs.dead.purge(all=True)
        self.unread.dead.purge(all=True)
        broker.queue(self.purged.queue).purge()
        for _ in range(2):
            self.events.put(bytes(4000), dedup_key=key(), ordering_key=key())
        self.unread.group("default", start="beginning")
        self.unread.put(b"", ttl="1s")
        self.charge.using(unique_key=key()).enqueue(key())
        self.refund.enqueue(key())
        self.purged.enqueue(key())
        self.mail.using(delay="16d", ordering_key=key()).enqueue(key())
        self.mail.using(delay="1d").enqueue(key()).cancel()
        debounced = self.refresh.using(unique_key=key(), debounce="1s")
        for _ in range(3):
            debounced.enqueue(key())
        schedule = key()
        broker.jobs.set_schedule(schedule, self.digest, every="8d")
        self.vendor.set(key=schedule, concurrency=2)
        self.vendor.hold("1h", key=key())
        for _ in range(2):  # the runs overlap
            broker.jobs.run_schedule(schedule)
        self.records.waiting = [
            self.order.enqueue(key()).id,
            self.order.enqueue(key()).id,
            schedule,
        ]
        temporary = broker.queue(key(), retain="1h")
        temporary.put(b"", dedup_key=key())
        temporary.get(timeout=0).ack()
        temporary.delete()


def references_from(*roots):
    """Count the reachable references. Those of a built-in container count for its owner's type."""
    seen, pending, references = set(), deque((root, "") for root in roots), Counter()
    while pending:
        each, owner = pending.popleft()
        if id(each) in seen or isinstance(each, NOT_COUNTED):
            continue
        seen.add(id(each))
        if type(each).__module__ not in {"builtins", "collections"}:
            owner = type(each).__name__
        is_function = isinstance(each, types.FunctionType)
        referents = (each.__closure__ or ()) if is_function else gc.get_referents(each)
        references[owner] += len(referents)
        pending += [(referent, owner) for referent in referents]
    return references


def sizes_of(deployment):
    sizes = {f"table {table}": deployment.count(table) for table in TABLES}
    if not deployment.is_postgres:
        sizes["pages"] = deployment.query("PRAGMA page_count")[0][0]
    return sizes


def simulate(location, *, is_short_lived):
    """Return the sizes in each cycle, and the numbers of finished calls."""
    cycles, records = [], Records()
    with Deployment(location, partial(Shop, records), Limits(attempts_kept=5)) as deployment:
        deployment.start()
        deployment.app.deliver.enqueue()
        for cycle in range(1, CYCLES + 1):
            deployment.app.work()
            deployment.run("1s", "1s", "1s")
            cycles.append(sizes_of(deployment))
            if cycle % 13 == 0:
                cycles[-1]["memory"] = references_from(deployment.broker, deployment.engine)
            if is_short_lived:
                pause = START + cycle * CYCLE - deployment.sandbox.now
                deployment.stop()
                deployment.start(after=pause)
            else:
                deployment.run("61s", "1h", START + cycle * CYCLE)
    return cycles, records.finished


@pytest.mark.long
@pytest.mark.parametrize(
    ("storage", "is_short_lived"),
    [
        pytest.param("sqlite", True, id="sqlite-short-lived"),
        pytest.param("sqlite", False, id="sqlite-long-lived"),
        pytest.param("postgres", False, id="postgres-long-lived", marks=pytest.mark.system),
    ],
    indirect=["storage"],
)
def test_sizes_are_steady_after_a_year(location, is_short_lived):
    cycles, finished = simulate(location, is_short_lived=is_short_lived)
    assert len(finished) == 7
    assert min(finished.values()) >= CYCLES - 2
    assert {
        table for table in TABLES if not any(each[f"table {table}"] for each in cycles)
    } <= UNUSED
    growth = {}
    for name in cycles[0]:
        early, late = (max(cycles[cycle][name] for cycle in each) for each in (EARLY, LATE))
        if late > early * (1.05 if name == "pages" else 1):
            growth[name] = (early, late)
    early, late = cycles[EARLY[-1]]["memory"], cycles[LATE[-1]]["memory"]
    # A leak of one reference per cycle adds 13.
    if late.total() - early.total() > 6:
        growth["memory"] = late - early
    assert not growth, "\n".join(f"{name}: {sizes}" for name, sizes in growth.items())
