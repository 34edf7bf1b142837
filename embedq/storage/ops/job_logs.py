"""The operation that adds records to the logs of jobs."""

from __future__ import annotations

from functools import cache
from typing import Final

import msgspec

from embedq.storage import statements as sql
from embedq.storage.dialect import among, replace
from embedq.storage.ops.base import Op, Transaction
from embedq.storage.ops.job_failures import FAILURES_PER_JOB
from embedq.storage.read import jobs as job_queries
from embedq.storage.read.job_logs import (
    ATTEMPT_BYTES,
    LogChunk,
    decode_lines,
    encode_lines,
    skip_records,
    trimmed,
)

_COLUMNS: Final = "seq,origin,attempt,run,total,lines"
_SAVE: Final = replace("job_log", "seq,origin,attempt", _COLUMNS)
_ROW: Final = "job_log WHERE seq=? AND origin=? AND attempt=?"
_EXISTS: Final = f"SELECT {sql.is_in(('msg', 'dead', 'job'), ':seq')}"
_LOGGED: Final = f"SELECT DISTINCT seq FROM job_log WHERE {among('seq')}"


@cache
def _insert(rows: int) -> str:
    return f"INSERT INTO job_log({_COLUMNS}) VALUES {','.join(['(?,?,?,?,?,?)'] * rows)}"


class SaveLogs(Op, msgspec.Struct):
    """Append chunks to the logs of their attempts, by seq.

    With `is_late`, a job may have been redriven or deleted since. The logs of the latest
    `FAILURES_PER_JOB` attempts are kept.
    """

    chunks: list[tuple[int, LogChunk]]
    is_late: bool = False

    @property
    def pages(self) -> int:
        """The estimated number of pages written."""
        return 2 + (sum([len(chunk.lines) for _, chunk in self.chunks]) >> 12)

    def execute(self, tx: Transaction) -> None:
        if self.is_late:
            for origin, chunk in self.chunks:
                seq = job_queries.current_seq(tx.connection, origin)
                if tx.execute(_EXISTS, {"seq": seq}).fetchone()[0]:
                    _append(tx, seq, origin, chunk)
            return
        seqs = str([seq for seq, _ in self.chunks])
        logged = {seq for (seq,) in tx.execute(_LOGGED, (seqs,))}
        values: list[object] = []
        for seq, chunk in self.chunks:
            if seq in logged or len(chunk.lines) > ATTEMPT_BYTES:
                _append(tx, seq, seq, chunk)
            else:
                values += (seq, seq, chunk.attempt, chunk.run, chunk.end, chunk.lines)
        for start, size in sql.split_rows(len(values) // 6):
            tx.execute(_insert(size), values[6 * start : 6 * (start + size)])


def _append(tx: Transaction, seq: int, origin: int, chunk: LogChunk) -> None:
    key, lines = (seq, origin, chunk.attempt), decode_lines(chunk.lines)
    if stored := tx.execute(f"SELECT run,total,lines FROM {_ROW}", key).fetchone():
        run, total, data = stored
        lines = skip_records(lines, total - chunk.first if run == chunk.run else 0)
        if not lines:
            return
        lines = decode_lines(data) + lines
    tx.execute(_SAVE, (*key, chunk.run, chunk.end, encode_lines(trimmed(lines))))
    if not stored:
        query = "SELECT seq,origin,attempt FROM job_log WHERE seq=? ORDER BY run DESC"
        for old in tx.execute(query, (seq,)).fetchall()[FAILURES_PER_JOB:]:
            tx.execute(f"DELETE FROM {_ROW}", old)
