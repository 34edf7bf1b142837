"""Read the journal of a job: the stored outcomes of its steps and waits."""

from __future__ import annotations

from contextlib import suppress
from typing import Final, Literal
from zlib import crc32

import msgspec

from embedq.errors import InvalidPayload
from embedq.message import ErrorInfo
from embedq.storage import job_state_keys
from embedq.storage.database import Connection
from embedq.storage.dialect import joined, joined_blobs, json_list, least
from embedq.storage.read import workflows
from embedq.storage.read.workflows import WaitRecord

#: A "caught" error was followed by a sleep or by another task's wait. It is "handled" once the
#: code that received it has started another step or wait, and "discarded" when it is reopened.
#: The other states belong to steps with a retry policy.
StepErrorState = Literal["caught", "handled", "discarded", "retrying", "final", "interrupted"]
#: Marks a handled failure, in a column that it no longer needs, such as `due` of a "final" error.
HANDLED: Final = -1
#: "continuation" means that `continue_as` raises the cancellation instead of a wait.
CleanupState = Literal["requested", "raised", "continuation", "finished"]

#: A turn, and the name and number of a step's error. The number of a result or a wait is 0.
Turn = tuple[int, str, int]

#: A journal includes small values, up to a total for steps and for waits. Others are read singly.
_VALUE_BYTES: Final = 16 << 10
_TOTAL_BYTES: Final = 8 << 20
#: Neither a name nor JSON can contain this character.
_SEPARATOR: Final = b"\x1f"
_NAMES: Final = joined("name", _SEPARATOR.decode())
_STEP_BYTES: Final = f"SELECT {least(':value', ':total/count(*)')} FROM job_step WHERE seq=:seq"
_RESULTS: Final = joined_blobs(
    f"CASE WHEN length(result)<=({_STEP_BYTES}) THEN result ELSE '0' END", _SEPARATOR.decode()
)
_STEPS: Final = f"SELECT {_NAMES},{_RESULTS},{json_list('crc')} FROM job_step WHERE seq=:seq"


class StepError(msgspec.Struct, frozen=True):
    """A call of a step that has failed. `number` orders the calls with the same name.

    A step with a retry policy has made `attempts` since `first_failed`. The next one is `due`.
    For a step that the job has cancelled, `due` is the time from the start of that run instead.
    `error` is the output of `jobs.stored_errors`, and is empty if it is damaged, or if
    `is_omitted` says that it must be read singly.
    """

    name: str
    number: int
    state: StepErrorState
    error: bytes
    attempts: int = 1
    first_failed: int = 0
    due: int = 0
    turn: int | None = None
    is_omitted: bool = False
    #: The step that contains it. A loaded journal omits it.
    parent: str | None = None
    #: For a snooze, which has no `error`: the job's new count of snoozes. Otherwise, and in a
    #: loaded journal, it is 0.
    snoozes: int = 0

    @property
    def is_handled(self) -> bool:
        """Whether the code that received the error has started another step or wait."""
        return self.state == "handled" or (self.state == "final" and self.due == HANDLED)


class CodeDigest(msgspec.Struct, frozen=True, array_like=True):
    """A function that has called a step or wait, or a constant that has named one.

    If it `is_named`, its module leads to it.
    """

    module: str
    name: str
    digest: str
    is_named: bool


class StoredCode(msgspec.Struct, frozen=True, omit_defaults=True):
    """The code that has written a journal, as compiled by the version `python`."""

    python: str = ""
    functions: list[CodeDigest] = []
    #: Whether a redrive has removed the digests, to accept a change of the code.
    is_accepted: bool = False
    #: The finished steps, final failures and waits that have been reopened since.
    reopened: list[str] = []
    #: The steps that had no result when an attempt failed, and whether each stopped its caller.
    #: The name of that caller's preceding step, if it had one, stands for True.
    unfinished: dict[str, str | bool] = {}
    #: The finished entries that the code no longer leads to.
    skipped: list[str] = []
    #: Whether the job is from an export without journals, so that its steps may have run.
    is_journal_lost: bool = False


class Cause(msgspec.Struct, frozen=True):
    """The waits and the step errors, by name and number, that made an attempt fail.

    A retry reopens the steps in `retried`, and a redrive the waits and the unhandled steps.
    """

    attempt: int
    waits: list[str] = []
    steps: list[tuple[str, int]] = []
    retried: list[tuple[str, int]] = []
    #: False if the job has raised an exception of its own, and not from these errors.
    is_raised: bool = True


class WorkflowState(msgspec.Struct, frozen=True):
    """A row of `job_state`."""

    origin: int | None = None
    continuations: int = 0
    cleanup: CleanupState | None = None
    cause: Cause | None = None
    #: The values of `current_job().attempt` that the job has read, by the preceding wait.
    #: The other records have the keys of `job_state_keys`.
    attempts: dict[str, int] = {}
    code: StoredCode = StoredCode()
    snoozes: int = 0

    @property
    def warnings(self) -> dict[str, bool]:
        """The warnings of the job's runs, and whether each is about its latest suspension."""
        prefix = job_state_keys.WARNING_PREFIX
        found = (item for item in self.attempts.items() if item[0].startswith(prefix))
        return {key.removeprefix(prefix): bool(value) for key, value in found}

    @property
    def former_ids(self) -> list[str]:
        """The ids that an imported job had while it wrote its journal in other databases."""
        prefix = job_state_keys.FORMER_ID_PREFIX
        return [key.removeprefix(prefix) for key in self.attempts if key.startswith(prefix)]


class StoredOrder(msgspec.Struct, frozen=True):
    """What an async job needs to replay the outcomes of several tasks in their order.

    `ended` has the waits without a turn yet, in the order of their ends. `other_waits` have
    no outcome, or were interrupted.
    """

    turns: list[Turn] = []
    ended: list[WaitRecord] = []
    other_waits: list[WaitRecord] = []


class StoredJournal(msgspec.Struct, frozen=True):
    """All that a run of a job replays, at the host's time `now`.

    `results` has the result of each of `steps`, and is empty where that must be read singly.
    `sleeps` and `waits` have ended. `child_results` is indexed by the id of a successful gather.
    The wait named `interrupted` raises the job's cancellation.
    """

    now: int
    state: WorkflowState = WorkflowState()
    steps: list[str] = []
    results: list[bytes] = []
    errors: list[StepError] = []
    sleeps: list[str] = []
    waits: list[WaitRecord] = []
    child_results: dict[int, list[bytes]] = {}
    interrupted: str | None = None
    order: StoredOrder = StoredOrder()
    #: Whether any step or wait is stored, even an unfinished one.
    has_entries: bool = False
    #: When the workflow started, or None if it starts with this run.
    started: int | None = None


class _DisplayedError(msgspec.Struct):
    """The displayed part of the output of `jobs.stored_errors`."""

    classes: list[tuple[str, str]] = msgspec.field(name="class")
    text: str


def get_state(db: Connection, seq: int) -> WorkflowState:
    """Return the state of a job, which has default values if none is stored."""
    columns = "origin,continuations,cleanup,cause,attempts,code,snoozes"
    row = db.execute(f"SELECT {columns} FROM job_state WHERE seq=?", (seq,)).fetchone()
    if row is None:
        return WorkflowState()
    origin, continuations, cleanup, data, read, digests, snoozes = row
    cause, attempts, code = None, {}, StoredCode()
    with suppress(ValueError):
        code = msgspec.json.decode(digests, type=StoredCode) if digests else code
    with suppress(ValueError):
        cause = msgspec.json.decode(data, type=Cause) if data else None
    with suppress(ValueError):
        attempts = msgspec.json.decode(read, type=dict[str, int]) if read else {}
    return WorkflowState(origin, continuations, cleanup, cause, attempts, code, snoozes)


def has_start_marker(db: Connection, seq: int) -> bool:
    """Return whether a job with `at_most_once` has started since its last suspension."""
    return job_state_keys.start_marker(seq) in get_state(db, seq).attempts


def has_entries(db: Connection, seq: int) -> bool:
    """Return whether a job has stored a step, the error of a step, or a wait."""
    tables = ("job_step", "job_step_error", "job_wait")
    query = " OR ".join(f"EXISTS (SELECT 1 FROM {table} WHERE seq=:seq)" for table in tables)
    return bool(db.execute(f"SELECT {query}", {"seq": seq}).fetchone()[0])


def load(db: Connection, seq: int, now: int, *, with_order: bool = False) -> StoredJournal:
    """Return the journal of a job."""
    state = get_state(db, seq)
    if not has_entries(db, seq):
        return StoredJournal(now, state)
    sleeps, started = db.execute(
        f"SELECT {_NAMES},(SELECT s.started FROM job_state s WHERE s.seq=:seq) "
        "FROM job_wait WHERE seq=:seq AND kind='sleep' AND state='done'",
        {"seq": seq},
    ).fetchone()
    query = "SELECT max(name) FROM job_wait WHERE seq=? AND state='interrupted'"
    interrupted = db.execute(query, (seq,)).fetchone()[0] if state.cleanup else None
    entries = (*_steps(db, seq), _errors(db, seq), _names(sleeps), *_waits(db, seq))
    order = _order(db, seq) if with_order else StoredOrder()
    return StoredJournal(
        now, state, *entries, interrupted, order, has_entries=True, started=started
    )


def step_error(db: Connection, seq: int, name: str, number: int) -> bytes:
    """Return the stored exception of a step, which is empty if it is damaged."""
    query = "SELECT result,crc FROM job_step_error WHERE seq=? AND name=? AND number=?"
    data, crc = db.execute(query, (seq, name, number)).fetchone() or (b"", 0)
    return data if crc32(data) == crc else b""


def displayed_error(db: Connection, seq: int, name: str, number: int) -> ErrorInfo | None:
    """Return the type and the shortened message of a step's error, which is not redacted."""
    error = describe_stored(step_error(db, seq, name, number))
    return error and ErrorInfo.capped(error.type, error.message, limit=_VALUE_BYTES)


def describe_stored(data: bytes) -> ErrorInfo | None:
    """Return the type and the message of `StepError.error`, or None if it is damaged."""
    with suppress(ValueError, IndexError, RecursionError):
        stored = msgspec.json.decode(data, type=_DisplayedError)
        return ErrorInfo(".".join(stored.classes[0]).removeprefix("builtins."), stored.text)
    return None


def retry_error(db: Connection, seq: int, name: str) -> ErrorInfo | None:
    """Like `displayed_error`, for the latest error of a step that is being retried."""
    query = "SELECT max(number) FROM job_step_error WHERE seq=? AND name=? AND state='retrying'"
    (number,) = db.execute(query, (seq, name)).fetchone()
    return None if number is None else displayed_error(db, seq, name, number)


def _errors(db: Connection, seq: int) -> list[StepError]:
    errors, remaining = [], _TOTAL_BYTES
    for name, number, state, attempts, failed, due, turn, crc, size, small in db.execute(
        "SELECT name,number,state,attempts,first_failed,due,turn,crc,length(result),"
        "CASE WHEN length(result)<=? THEN result END "
        "FROM job_step_error WHERE seq=? ORDER BY name,number",
        (_VALUE_BYTES, seq),
    ).fetchall():
        data, is_omitted = b"", state == "discarded" or size > remaining
        if not is_omitted:
            remaining -= size
            is_intact = small is not None and crc32(small) == crc
            data = small if is_intact else step_error(db, seq, name, number)
        errors.append(
            StepError(name, number, state, data, attempts, failed, due, turn, is_omitted)
        )
    return errors


def _order(db: Connection, seq: int) -> StoredOrder:
    turns = db.execute(
        "SELECT turn,name,0 FROM job_step WHERE seq=:seq AND turn IS NOT NULL UNION ALL "
        "SELECT turn,name,0 FROM job_wait WHERE seq=:seq AND turn IS NOT NULL "
        "AND kind<>'backoff' AND state IN ('done','timeout','interrupted') UNION ALL "
        "SELECT turn,name,number FROM job_step_error WHERE seq=:seq AND turn IS NOT NULL "
        # An error with the number 0 holds the turn of a step that a redrive repeats.
        "AND (state NOT IN ('retrying','discarded') OR (number=0 AND NOT EXISTS "
        "(SELECT 1 FROM job_step s WHERE s.seq=:seq AND s.name=job_step_error.name)))",
        {"seq": seq},
    ).fetchall()
    others = db.execute(
        f"SELECT {workflows.WAIT_COLUMNS} FROM job_wait WHERE seq=? AND name<>'' "
        "AND state NOT IN ('done','timeout')",
        (seq,),
    ).fetchall()
    ended = workflows.ended_in_order(db, seq) if turns else []
    return StoredOrder(turns, ended, list(map(workflows.wait_record, others)))


def _names(text: str | None) -> list[str]:
    return text.split(_SEPARATOR.decode()) if text else []


def _steps(db: Connection, seq: int) -> tuple[list[str], list[bytes]]:
    # The query returns one row, because sqlite3 releases the GIL for every row.
    values = {"seq": seq, "value": _VALUE_BYTES, "total": _TOTAL_BYTES}
    text, data, crcs = db.execute(_STEPS, values).fetchone()
    names, results = _names(text), (data or b"").split(_SEPARATOR)
    if len(results) != len(names):
        return names, [b""] * len(names)
    # The placeholder of a large result fails this check, as does a damaged result.
    if (found := list(map(crc32, results))) != (expected := msgspec.json.decode(crcs)):
        results = [r if a == b else b"" for r, a, b in zip(results, found, expected, strict=True)]
    return names, results


def _waits(db: Connection, seq: int) -> tuple[list[WaitRecord], dict[int, list[bytes]]]:
    waits: list[WaitRecord] = []
    child_results: dict[int, list[bytes]] = {}
    remaining = _TOTAL_BYTES
    for *columns, crc, value, size in db.execute(
        f"SELECT w.*,s.crc,CASE WHEN length(s.result)<=:value THEN s.result END,"
        "CASE WHEN total BETWEEN 1 AND 1000 AND succeeded=total THEN "
        "(SELECT sum(length(result)) FROM job_child WHERE wait=w.id) END "
        f"FROM (SELECT {workflows.WAIT_COLUMNS} FROM job_wait WHERE seq=:seq AND kind<>'sleep' "
        "AND state IN ('done','timeout')) w "
        "LEFT JOIN job_signal s ON s.seq=:seq AND s.name=w.name ORDER BY w.id",
        {"seq": seq, "value": _VALUE_BYTES},
    ).fetchall():
        wait = workflows.wait_record(columns)
        if wait.signal is not None:
            if remaining > 0 and wait.signals is not None:
                wait.value = workflows.get_signal(db, seq, wait.signal)
            elif remaining > 0 and isinstance(value, bytes) and crc32(value) == crc:
                wait.value = value
            remaining -= len(wait.value or b"")
        elif size is not None and size <= min(_VALUE_BYTES, remaining):
            with suppress(InvalidPayload):  # the gather reports it
                child_results[wait.id] = workflows.child_page(db, wait.id, 0).results
            remaining -= size
        waits.append(wait)
    return waits, child_results
