"""Operations on the keys of relayed outbox rows, and on the reports of relays."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import msgspec

from embedq.storage import statements as sql
from embedq.storage.dialect import EMPTY_BLOB, PAIRS, among_texts, replace
from embedq.storage.ops.base import Op, Transaction
from embedq.storage.ops.jobs import RECORD_TTL_MS
from embedq.storage.ops.messages import PutRows
from embedq.storage.read import outbox as outbox_queries
from embedq.storage.read.outbox import OutboxMessage, OutboxStatus
from embedq.storage.rows import Row

_INSERT: Final = "INSERT INTO outbox_key(key,seq,outbox,relayed)"
_AMONG: Final = among_texts("key")


def _json(value: object) -> str:
    return msgspec.json.encode(value).decode()


class SaveOutboxKeys(Op, msgspec.Struct):
    """Remember the keys of the messages that a put stores earlier in the same commit.

    `put` provides the seqs of job calls. It can be None if there are no calls.
    """

    outbox: str
    now: int
    messages: Sequence[OutboxMessage]
    put: PutRows | None

    @property
    def pages(self) -> int:
        """An estimate of the number of pages written."""
        return 4 + len(self.messages) // 8

    def execute(self, tx: Transaction) -> None:
        seqs = dict.fromkeys([message.key for message in self.messages])
        if self.put is not None:
            pairs = zip(self.messages, self.put.seqs, strict=True)
            seqs.update({message.key: seq for message, seq in pairs if message.is_job})
        tx.execute(
            f"{_INSERT} SELECT key,value,?,? FROM {PAIRS}",
            (self.outbox, self.now, _json(seqs)),
        )


class CancelOutboxCall(Op, msgspec.Struct):
    """Record a call that is still in an outbox as a cancelled job, and remember its key."""

    outbox: str
    now: int
    key: str
    name: str
    queue: str
    row: Row

    def execute(self, tx: Transaction) -> None:
        seq, now, row = tx.take_seqs(1), self.now, self.row
        tx.execute(
            "INSERT INTO job(seq,name,queue,enqueued,finished,expires,priority,headers,body,"
            f"state,attempts,crc,result) VALUES (?,?,?,?,?,?,?,?,?,'cancelled',0,0,{EMPTY_BLOB})",
            (
                *(seq, self.name, self.queue, now, now, now + RECORD_TTL_MS),
                *(row.priority, row.headers, row.body),
            ),
        )
        tx.execute(f"{_INSERT} VALUES (?,?,?,?)", (self.key, seq, self.outbox, now))


class ReleaseOutboxKeys(Op, msgspec.Struct):
    """Delete the keys of rows that no longer exist. The key of a job is kept as its id."""

    keys: list[str]

    @property
    def pages(self) -> int:
        """An estimate of the number of pages written."""
        return 4 + len(self.keys) // 8

    def execute(self, tx: Transaction) -> None:
        keys = (_json(self.keys),)
        tx.execute(f"DELETE FROM outbox_key WHERE {_AMONG} AND +seq IS NULL", keys)
        tx.execute(f"UPDATE outbox_key SET relayed=NULL WHERE {_AMONG}", keys)
        generation = outbox_queries.generation(tx.connection) + 1
        tx.execute(sql.META_SET, (outbox_queries.GENERATION, generation))


class SaveOutboxReport(Op, msgspec.Struct):
    """Replace the report about an outbox."""

    status: OutboxStatus

    def execute(self, tx: Transaction) -> None:
        values = (self.status.name, self.status.at_ms, msgspec.json.encode(self.status))
        tx.execute(replace("outbox_report", "name", "name,reported,report"), values)
