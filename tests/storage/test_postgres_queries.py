"""Every query of `embedq.storage.read` gives the same result on SQLite and on PostgreSQL.

Each function is called with combinations of the values that `arguments_of` has for its parameters.
"""

import asyncio
import importlib
import inspect
import json
import logging
import pkgutil
import random
from contextlib import closing, suppress
from datetime import UTC, datetime
from itertools import product

import pytest

from embedq import (
    Broker,
    EmbedqError,
    JobFailed,
    Reject,
    RetryPolicy,
    afirst,
    astep,
    await_for,
    current_job,
    gather,
    step,
    wait_for,
)
from embedq.message import draft
from embedq.policy import QueuePolicy
from embedq.storage import read, schema, statements
from embedq.storage.database import Connection
from embedq.storage.ops import OpenSession
from embedq.storage.ops.jobs import SaveDefaultQueues, SaveQueueMembers
from embedq.storage.ops.outbox import ReleaseOutboxKeys, SaveOutboxKeys, SaveOutboxReport
from embedq.storage.ops.sign_outs import AddSignOut
from embedq.storage.postgres import legacy
from embedq.storage.postgres.connection import PostgresConnection
from embedq.storage.postgres.schema import columns_of
from embedq.storage.read import (
    blockers,
    counts,
    history,
    jobs,
    outbox,
    queries,
    running,
    scan,
    workflows,
)
from embedq.storage.read.job_scan import JobFilter, is_short_id
from embedq.storage.read.reader import DatabaseReader
from embedq.storage.rows import Load, LoadDue
from embedq.testing import Sandbox
from tests.storage.postgres_layout import removal

#: The most calls of one function.
CALLS = 60
#: Upper case, a character outside ASCII, and the characters that need escapes.
TEXT = 'Grüße \0\1\1 \\ "50%_x"'
FOREIGN_CALLS = [b"", b"\xff\0", b"[1]", b"{", b'{"args":[], "job":"caf\\u00e9"}', b'{"job":7}']
#: Other functions call these, whose arguments or results depend on the connection.
NOT_CALLED = {"jobs.to_records", "queries.select_messages", "scan.joins_blobs"}
#: Their callers do not depend on the order of the result.
UNORDERED = {"jobs.few_failed_jobs", "history.job_rows"}

FUNCTIONS = {
    f"{each.name}.{name}": function
    for each in pkgutil.iter_modules(read.__path__)
    for module in [importlib.import_module(f"{read.__name__}.{each.name}")]
    for name, function in inspect.getmembers(module, inspect.isfunction)
    if function.__module__ == module.__name__
    and not name.startswith("_")
    and {"Connection", Connection} & set(function.__annotations__.values())
}


async def concurrent_waits() -> None:
    async def decline() -> None:
        with suppress(ZeroDivisionError):
            await astep("declined", lambda: current_job().attempt / 0)
        await astep("paid", str)

    races = (afirst("race", signals=["a", "c"]), afirst("open", signals=["d"]))
    await asyncio.gather(decline(), *races, await_for("b"))


def fill(sandbox):
    """Create jobs and messages in every state, and return the engine."""
    broker = Broker("q.db", job_logs="info")
    broker.queue("work", retain="1d")
    options = {"queue": "work", "retry": RetryPolicy(2, base=3000, cap=3000)}

    @broker.job(name="Leaf", rate_per_key="99/h", limit_key=lambda *_: "k", **options)
    def leaf(outcome: str, text: str = TEXT) -> str:
        logging.getLogger("app").info(text)
        step("b", str)
        step("a", str)
        if outcome != "ok":
            raise {"reject": Reject, "retry": ValueError}[outcome](text)
        return text

    @broker.job(name="parent", queue="flows")
    def parent(outcomes: list[str]) -> None:
        with suppress(JobFailed):
            gather("a", [leaf.call(each) for each in outcomes])
        with suppress(TimeoutError):
            wait_for("late", timeout=1)
        wait_for("b")
        wait_for("never", timeout="1d")

    @broker.job(name="brief", result_ttl=1, retry=RetryPolicy(2, base=1, cap=1))
    def brief() -> None:
        if current_job().attempt == 1:
            raise ValueError(TEXT)

    for name in ("b", "B", "a"):
        brief.on_failure(broker.job(lambda job: None, name=name, queue="flows"))
    concurrent = broker.job(concurrent_waits, name="concurrent", queue="flows")
    concurrent.enqueue().signal("a", TEXT)
    ended = concurrent.enqueue()
    brief.enqueue()
    handles = [leaf.enqueue(each) for each in ("ok", "reject", "reject", "retry")]
    leaf.using(delay="1h", unique_key="k", ttl="2h").enqueue("ok")
    leaf.using(delay="1h").enqueue("ok").cancel()
    parent.enqueue(["ok"] * 7 + ["reject"] * 2).signal("b", TEXT)
    parent.enqueue(["retry", "ok", "retry"])
    for name in ("b", "B", "a"):
        broker.jobs.set_schedule(name, leaf, every="1h", args=["ok"])
    sandbox.advance(130)
    broker.jobs.redrive([handles[1].id])
    sandbox.advance(1)
    for name in "ba":
        ended.signal(name)

    engine = broker.backend
    work, plain = engine.queue("work"), engine.queue("Plain")
    for queue in (work, plain):
        engine.put_many(queue, FOREIGN_CALLS)
        engine.put_drafts(queue, [draft(b"{}", ordering_key="k", priority=n) for n in (0, 0, 1)])
        engine.claim(engine.group(queue), 3)
    engine.put(engine.queue("without groups"), b"")
    now = engine.now_ms()
    messages = [outbox.OutboxMessage(key, draft(b""), is_job=False) for key in "ka"]
    engine.store.commit(
        [
            SaveOutboxKeys("a", now, messages, None),
            SaveOutboxKeys("a", now + 1, [outbox.OutboxMessage("b", draft(b""), False)], None),
            ReleaseOutboxKeys(["a"]),
            AddSignOut("a", now, 0),
            SaveDefaultQueues({"a": "plain"}),
            SaveQueueMembers({"plain": {"a": True}, "work": {"b": False}}),
            *(SaveOutboxReport(outbox.OutboxStatus(name, now)) for name in "aB"),
            OpenSession(TEXT, now, b"token", awaited=True, parent=1),
        ]
    )
    return engine


def copy_in_reverse(file, server):
    """Copy all rows, so that a query without ORDER BY can find them in the opposite order."""
    for table in schema.TABLES:
        columns = columns_of(file, table)
        for row in reversed(file.execute(f"SELECT * FROM {table}").fetchall()):
            names = [f'"{each.name}"' for each in columns]
            if table == "meta":
                names[1] = {bytes: "data", str: "document"}.get(type(row[1]), "value")
            values = [
                bool(value) if column.type == "BOOLEAN" else value
                for column, value in zip(columns, row, strict=True)
            ]
            marks = statements.placeholders(len(row))
            server.execute(f"INSERT INTO {table}({','.join(names)}) VALUES ({marks})", values)
    server.execute("SELECT setval('dead_id_seq',max(id)) FROM dead").fetchall()


def arguments_of(engine):
    """Return the values to try, by parameter name or by "function.parameter"."""
    db, now = engine.store.connection, engine.now_ms()
    seqs = list(range(1, engine.store.last_seq + 2))
    queues, groups = engine.store.catalogue()
    queue_ids, group_ids = [each.id for each in queues], [each.id for each in groups]
    named_waits = db.execute("SELECT seq,name FROM job_wait").fetchall()
    waits = [workflows.get_wait(db, *each) for each in named_waits]
    leases = db.execute("SELECT seq,grp FROM delivery WHERE ended IS NULL").fetchall()
    short_ids = [engine.ids.encode(seq)[-8:] for seq in (2, 3)]
    words = ["ok", "grüße", "50%_x", "outcome=retry", "valueerror", "absent", *short_ids]
    columns = {feed: (*scan.NUMBERS[feed], *scan.TEXTS[feed]) for feed in scan.SOURCES}
    letters = [each for id_ in queue_ids for each in queries.dead(db, id_, 0, 9)]
    stored = [
        row for id_ in queue_ids for row in read.ranges.messages_within(db, id_, [(0, 99)], 99)
    ]
    # fmt: off
    return {
        "after": [0, 5], "before": [None, 9], "body_bytes": [None, 2], "bound": [0],
        "candidates": [None, seqs[::2]], "count": [1, 99], "cursor": [read.overdue.Cursor()],
        "decode": [QueuePolicy.decode], "deliveries": [running.open_deliveries(db, leases)],
        "epoch": [1, 2], "feed": list(scan.SOURCES), "floor": [0, 5], "group": group_ids,
        "groups": [group_ids], "ids": [[1, 2]], "jobs": [[], ["Leaf", "café"]], "key": ["k"],
        "keys": [["k", "a", "b"]], "leases": [leases], "limit": [2, 99], "live": [None],
        "live_spans": [None], "max_bytes": [9, 9999], "name": ["a", "b"],
        "now": [now, now + 10**10], "number": [1, 2], "numbers": [[2, 1]],
        "of": [(each,) for each in queue_ids], "offset_groups": [[], group_ids],
        "outbox": ["a"], "part_bytes": [None], "prefetched": [{}], "queue": queue_ids,
        "requeued": [(), seqs], "rows": [1, 3], "seq": seqs, "seqs": [[], seqs, seqs[::-3]],
        "since_ms": [0, now], "size": [1, 99], "spans": [[(0, 4), (6, 99)]], "start": [0, 1],
        "starts": [history.PERIODS["hour"].starts(now)], "step": [60_000],
        "table": jobs.DETAIL_TABLES, "time_ms": [0, now], "tokens": [[b"token", b"\0"]],
        "unsettled": [False, True], "until": [now], "upto": [9, 99],
        "with_order": [False, True], "names": [["b", "a"]], "is_last": [None, lambda *_: True],
        "queues": [queue_ids[:1], queue_ids],
        "wait": [each.id for each in waits],
        "window": [name for (name,) in db.execute("SELECT window FROM rate_usage")],
        "letter": letters, "family.row": [*stored, *letters], "seen": [{}],
        "without_journals.table": ["msg", "dead"], "family.ids": [engine.ids],
        "message": [each for seq in seqs if (each := blockers.waiting_message(db, seq))],
        "record": jobs.schedules(db), "session": [None, *range(1, 6)],
        "statement": [statements.RANGE], "parameters": [(id_, 0, 99) for id_ in queue_ids],
        "selection": [
            *(JobFilter(state) for state in (None, *jobs.STATES)),
            *(JobFilter(words=(word,)) for word in words),
            *(JobFilter(parent=seq) for seq, _ in named_waits[:1]),
            JobFilter(errors=True), JobFilter(errors=True, since_ms=1), JobFilter(until_ms=now),
            JobFilter(name="Leaf", queue="work"), JobFilter(seq=3), JobFilter(schedule="a"),
        ],
        "scan.ids": [engine.ids], "scan.now": [now], "scan.limit": [0, 99], "scan.before": [None],
        "scan.candidates": [None],
        "list_jobs.state": [None, *jobs.STATES], "list_jobs.name": [None, "Leaf"],
        "list_jobs.queue": [None, "work"], "job_spans.queue": [None, "work"],
        "queue_by_name.name": ["work", "plain"], "job_rows.name": [None, "Leaf"],
        "finished_in.queue": ["work"], "prefix": ["deleted:messages:"], "offset": [0, 1],
        "has_unfinished_run.queue": ["work", "plain"], "uses_quota.queue": ["work", "missing"],
        "former_queues.queue": ["work", "plain"], "queue_members.queue": ["work", "missing"],
        "requested": ["work", "plain", "missing"],
        "is_signed_out.session": ["a", "b"], "running": [{}, {"a": now - 5}],
        "staged.name": [None, "a"], "tally.groups": [groups],
        "last_unsuccessful_wait.state": ["done", "timeout"],
        "accepts_correction.wait": waits, "plan.wait": waits, "has_winner.wait": waits,
        **{
            f"{name}.after": [(0, 0)] for name in ("delayed", "retrying", "expired", "window_end")
        },
        "load.request": [Load(id_, n, 0, 99, 99) for id_ in group_ids for n in (0, 1)],
        "load_due.request": [
            LoadDue(id_, retries, (0, 0), 99) for id_ in group_ids for retries in (False, True)
        ],
        "read.request": [
            scan.ScanRequest(feed, (id_,), 0, 1 << 50, names, varying=varying)
            for feed, names in columns.items() for id_ in queue_ids for varying in (None, ())
        ],
    }
    # fmt: on


@pytest.fixture(scope="module")
def databases(postgres_storage):
    """An engine on SQLite, a connection to a copy in PostgreSQL, and the arguments."""
    with Sandbox(datetime(2030, 1, 1, tzinfo=UTC)) as sandbox:
        engine = fill(sandbox)
        with postgres_storage.database() as url, closing(PostgresConnection(url)) as server:
            copy_in_reverse(engine.store.connection, server)
            yield engine, server, arguments_of(engine)


def text_of(job):
    return f"{(job.body or b'').decode(errors='replace')} {job.errors} {job.failures}".lower()


def outcome(name, db, arguments):
    positional = ()
    if "parameters" in arguments:
        positional, arguments = (arguments["statement"], *arguments["parameters"]), {}
    if "seen" in arguments:  # the function adds to it
        arguments = arguments | {"seen": {}}
    try:
        result = FUNCTIONS[name](db, *positional, **arguments)
    except EmbedqError as error:
        return type(error)
    if isinstance(result, scan.ScanResult) and "steps" in result.texts:
        steps = result.texts.pop("steps").replace(b"][", b"],[")  # JSON with other whitespace
        result.numbers.pop("steps", None)
        return result, json.loads(b"[%b]" % steps)
    if name == "job_scan.scan" and arguments["selection"].words:
        # A scan can also return jobs without the word.
        word = arguments["selection"].words[0].rpartition("=")[2]
        return [each for each in result.records if is_short_id(word) or word in text_of(each)]
    if inspect.isgenerator(result):
        result = list(result)
    return sorted(map(repr, result)) if name in UNORDERED else result


def compare_queries(file, server, values, limit):
    for name in sorted(FUNCTIONS.keys() - NOT_CALLED):
        function = FUNCTIONS[name]
        names = list(inspect.signature(function).parameters)[1:]
        choices = [values.get(f"{function.__name__}.{each}") or values[each] for each in names]
        calls = list(product(*choices))
        for call in random.Random(0).sample(calls, min(len(calls), limit)):
            arguments = dict(zip(names, call, strict=True))
            expected = outcome(name, file, arguments)
            assert outcome(name, server, arguments) == expected, f"{name}({arguments})"


@pytest.fixture
def transaction(databases, monkeypatch):
    monkeypatch.setattr(read.job_scan, "_SCAN_S", float("inf"))  # no scan returns early
    databases[1].execute("BEGIN")
    yield
    databases[1].execute("ROLLBACK")


@pytest.mark.usefixtures("transaction")
def test_queries_return_the_same_results(databases):
    engine, server, values = databases
    compare_queries(engine.store.connection, server, values, CALLS)


@pytest.mark.usefixtures("transaction")
def test_queries_return_the_same_results_for_format_4(databases):
    engine, server, values = databases
    with schema.empty_database(4) as file:
        for table in schema.tables_of(4):
            names = [f'"{each.name}"' for each in columns_of(file, table)]
            rows = engine.store.connection.execute(f"SELECT {','.join(names)} FROM {table}")
            marks = statements.placeholders(len(names))
            file.executemany(f"INSERT INTO {table} VALUES ({marks})", rows)
        for statement in removal(schema.ADDED_AFTER_VERSION_4):
            server.execute(statement)
        read.legacy.emulate_current_format(file)
        compare_queries(file, legacy.emulate_current_format(server), values, CALLS // 6)


@pytest.mark.parametrize("alive", [False, True])
def test_statistics_are_the_same(databases, alive):
    engine, server, _ = databases
    file, copy = (
        DatabaseReader(lambda query, db=db: query(db), engine.ids, engine.clock)
        for db in (engine.store.connection, server)
    )
    assert counts.collect_stats(copy, alive=alive) == counts.collect_stats(file, alive=alive)
