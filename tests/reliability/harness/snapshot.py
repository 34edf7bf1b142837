"""Read a database with plain sqlite3, independently of the store's own code."""

from __future__ import annotations

import sqlite3
import zlib
from collections import defaultdict
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

import msgspec

from embedq.storage.rows import REDRIVEN_FROM
from tests.reliability.harness.events import tag_of

#: Outcomes with at least this value are final.
_FINAL = 10
#: A message ID starts with its seq in this many hexadecimal digits.
SEQ_DIGITS = 12

_decode_headers = msgspec.msgpack.Decoder(dict[str, str]).decode


class Row(NamedTuple):
    """A delivery."""

    attempt: int
    epoch: int
    counter: int
    crashes: int
    ended: int | None
    outcome: int | None

    @property
    def token(self) -> tuple[int, int]:
        return (self.epoch, self.counter)


class DeadRow(NamedTuple):
    """A dead letter. `attempts` has the numbers of its attempts."""

    queue: str
    body: bytes
    reason: str
    attempts: list[int]


@dataclass
class Snapshot:
    """The contents of a database: messages by seq, deliveries and dead letters by (seq, group)."""

    messages: dict[int, tuple[str, bytes]] = field(default_factory=dict)
    deliveries: dict[tuple[int, str], list[Row]] = field(default_factory=dict)
    dead: dict[tuple[int, str], DeadRow] = field(default_factory=dict)
    groups: dict[str, dict[str, int]] = field(default_factory=dict)  # queue: {group: floor}
    retained: set[str] = field(default_factory=set)
    damage: list[str] = field(default_factory=list)
    seqs: dict[int, int] = field(default_factory=dict)  # tag: seq, stored or dead
    orphans: set[int] = field(default_factory=set)  # seqs with deliveries and no message
    twice: list[int] = field(default_factory=list)  # tags that have more than one seq
    origins: dict[int, int] = field(default_factory=dict)  # seq of a redriven copy: original seq

    def all_seqs(self) -> list[int]:
        """Return the seqs of all messages and dead letters."""
        return sorted({*self.messages, *(seq for seq, _ in self.dead)})

    def bodies(self, seq: int) -> list[bytes]:
        """Return a message's stored body and the bodies of its dead letters."""
        found = [self.messages[seq][1]] if seq in self.messages else []
        return found + [letter.body for (of, _), letter in self.dead.items() if of == seq]

    def tag(self, seq: int) -> int:
        return tag_of(self.bodies(seq)[0])

    def states(self, seq: int, queue: str, group: str) -> set[str]:
        """Return the states of a message in a group: waiting, dead or settled."""
        found = set()
        if (seq, group) in self.dead:
            found.add("dead")
        # A damaged file may have lost the group.
        if seq in self.messages and seq > self.groups.get(queue, {}).get(group, 0):
            rows = self.deliveries.get((seq, group), ())
            if not any((row.outcome or 0) >= _FINAL for row in rows):
                found.add("waiting")
        return found or {"settled"}

    def attempts(self, seq: int, group: str) -> list[int]:
        """Return the numbers of the counted attempts."""
        if (seq, group) in self.dead:
            return self.dead[seq, group].attempts
        return [row.attempt for row in self.deliveries.get((seq, group), ()) if row.attempt]


def read(path: Path, *, check: bool = True) -> Snapshot:
    """Read a database. With `check`, also run SQLite's integrity checks."""
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        connection.execute("PRAGMA query_only=1")
        connection.execute("BEGIN")
        return read_connection(connection, check=check)


def read_connection(connection: sqlite3.Connection, *, check: bool = True) -> Snapshot:
    snapshot = Snapshot()
    run = connection.execute
    if check:
        snapshot.damage += [row[0] for row in run("PRAGMA integrity_check") if row[0] != "ok"]
        snapshot.damage += [f"foreign key: {row}" for row in run("PRAGMA foreign_key_check")]
    queues: dict[int, str] = {}
    for id_, name, retained in run("SELECT id, name, retained FROM queue"):
        queues[id_] = name
        snapshot.groups[name] = {}
        if retained:
            snapshot.retained.add(name)
    groups: dict[int, str] = {}
    for id_, queue, name, floor in run("SELECT id, queue, name, floor FROM consumer_group"):
        groups[id_] = name
        snapshot.groups.setdefault(queues.get(queue, ""), {})[name] = floor
    for seq, queue, crc, headers, body in run("SELECT seq, queue, crc, headers, body FROM msg"):
        snapshot.messages[seq] = (queues.get(queue, ""), body)
        _take(snapshot, seq, crc, headers or b"", body)
    deliveries = defaultdict(list)
    for seq, grp, *row in run(
        "SELECT seq, grp, attempt, epoch, counter, crashes, ended, outcome FROM delivery "
        "ORDER BY seq, grp, attempt"
    ):
        deliveries[seq, groups.get(grp, "")].append(Row._make(row))
    snapshot.deliveries = dict(deliveries)
    for seq, grp, queue, reason, attempts, crc, headers, body in run(
        "SELECT seq, grp, queue, reason, attempts, crc, headers, body FROM dead"
    ):
        letter = DeadRow(queues.get(queue, ""), body, reason, _numbers(snapshot, seq, attempts))
        snapshot.dead[seq, groups.get(grp, "")] = letter
        _take(snapshot, seq, crc, headers or b"", body)
    snapshot.orphans = {seq for seq, _ in snapshot.deliveries} - snapshot.messages.keys()
    return snapshot


def _numbers(snapshot: Snapshot, seq: int, attempts: bytes | None) -> list[int]:
    try:
        return [record[0] for record in msgspec.msgpack.decode(attempts or b"\x90")]
    except msgspec.DecodeError as error:
        snapshot.damage.append(f"the attempts of dead message {seq}: {error}")
        return []


def _take(snapshot: Snapshot, seq: int, crc: int, headers: bytes, body: bytes) -> None:
    if crc != zlib.crc32(body, zlib.crc32(headers)):
        snapshot.damage.append(f"the checksum of message {seq} does not match its body")
        headers = b""
    tag = tag_of(body)
    if snapshot.seqs.setdefault(tag, seq) != seq:
        snapshot.twice.append(tag)
    origin = _decode_headers(headers).get(REDRIVEN_FROM) if headers else None
    if origin is not None:
        snapshot.origins[seq] = int(origin[:SEQ_DIGITS], 16)


class Counts(NamedTuple):
    """The counts of a queue and its groups: stored, dead, {group: settled}."""

    stored: int
    dead: int
    settled: dict[str, int]


def counts(snapshot: Snapshot) -> dict[str, Counts]:
    found = {}
    for queue, groups in snapshot.groups.items():
        seqs = [seq for seq, (of, _) in snapshot.messages.items() if of == queue]
        settled = {
            group: sum("waiting" not in snapshot.states(seq, queue, group) for seq in seqs)
            for group in groups
        }
        dead = sum(letter.queue == queue for letter in snapshot.dead.values())
        found[queue] = Counts(len(seqs), dead, settled)
    return found
