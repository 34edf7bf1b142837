"""Fills a database with many rows of each kind, in batches."""

import msgspec

from embedq.broker.core import StoreOnlyTask
from embedq.broker.dispositions import ACK, AckWithResult, Nack, Rejected
from embedq.message import Draft, ErrorInfo
from embedq.storage.ops import Op

DAY_S = 86_400
#: Later than the end of any test.
FAR_S = 300 * DAY_S
ERROR = ErrorInfo("ConnectionError", "the service is down")
_CALL = msgspec.json.encode({"job": "stored", "args": [], "kwargs": {}})
WINDOW = {'"window"': "'key-'||n"}
SINK = {"queue": 0, "batch": 1, "messages": 1, "at": 0}


def far_ms(engine):
    return engine.now_ms() + FAR_S * 1000


def put(engine, name, count, *, keys=(), **options):
    """Put messages, with a distinct value for each option in `keys`. Return their seqs."""
    first = engine.store.last_seq
    drafts = [
        Draft(_CALL, **dict.fromkeys(keys, f"key-{first + n}"), **options) for n in range(count)
    ]
    queue = engine.queue(name)
    batches = (drafts[start : start + 1000] for start in range(0, count, 1000))
    return [each.seq for batch in batches for each in engine.put_drafts(queue, batch)]


def claim(engine, name, count, group="default"):
    state, leases = engine.group(engine.queue(name), group), []
    while len(leases) < count:
        claimed = engine.claim(state, min(count - len(leases), 1000))
        assert claimed
        leases += claimed
    return leases


def settled(engine, name, count, disposition=ACK, **options):
    """Put messages and settle them. Return their seqs."""
    seqs = put(engine, name, count, **options)
    leases = claim(engine, name, count)
    for start in range(0, count, 50):  # retention handles the settlements of one commit together
        engine.settle([(lease, disposition) for lease in leases[start : start + 50]])
    return seqs


def dead_letters(engine, name, count):
    return settled(engine, name, count, Rejected(error=ERROR, logged=True))


def retrying(engine, name, count):
    return settled(engine, name, count, Nack(ERROR, FAR_S))


def results(engine, name, count, ttl_s=FAR_S, **options):
    engine.queue(name)
    engine.admin.job_register(name)
    result = AckWithResult(("stored", b"1", engine.now_ms(), ttl_s * 1000))
    return settled(engine, name, count, result, **options)


class _Statement(Op):
    def __init__(self, text):
        self._text = text

    def execute(self, tx):
        tx.execute(self._text)


def insert(engine, table, seqs, **columns):
    """Insert a row for each of the consecutive `seqs`. A value is SQL, in which `n` is the seq."""
    statement = (
        f"WITH RECURSIVE numbers(n) AS (SELECT CAST({seqs[0]} AS bigint) UNION ALL "
        f"SELECT n+1 FROM numbers WHERE n<{seqs[-1]}) "
        f"INSERT INTO {table}({','.join(columns)}) "
        f"SELECT {','.join(map(str, columns.values()))} FROM numbers"
    )
    engine.writer.run(StoreOnlyTask(_Statement(statement)))


def blob(engine):
    return "x''" if engine.store.is_local else "CAST('' AS bytea)"


def journals(engine, seqs, failed_in_s=FAR_S):
    """Give jobs a row in each table of steps, waits, logs and failures."""
    now, name = engine.now_ms(), "'name'"
    empty = blob(engine)
    failed = now + failed_in_s * 1000
    result = {"crc": 0, "result": empty}
    for table, columns in {
        "job_step": {"name": name, "finished": now, **result},
        "job_progress": {"report": empty},
        "job_signal": {"name": name, "sent": now, **result},
        "job_state": {"continuations": 1},
        "schedule_job": {"schedule": name},
        "job_log": {"origin": "n", "attempt": 1, "run": 1, "total": 0, "lines": empty},
        "job_failure": {"origin": "n", "attempt": 1, "failed": failed, "error": empty},
        "job_step_failure": {"attempt": 1, "name": name, "number": 1, "failed": now}
        | {"error": empty},
        "step_run": {"grp": 0, "attempt": 1, "name": name, "started": now},
        "job_step_error": {"name": name, "number": 0, "state": "'caught'", "attempts": 1}
        | {"first_failed": now, "due": now, **result},
        "job_wait": {"name": name, "kind": "'sleep'", "state": "'done'", "started": now}
        | {"total": 0},
    }.items():
        insert(engine, table, seqs, seq="n", **columns)


def open_waits(engine, seqs, deadline):
    columns = {"name": "'pause'", "kind": "'sleep'", "state": "'open'", "started": 0, "total": 0}
    insert(engine, "job_wait", seqs, seq="n", deadline=deadline, **columns)
