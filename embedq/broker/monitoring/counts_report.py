"""The figures of `embedq stats` and `embedq queues`, from a database or from its host."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

import msgspec

from embedq.storage.disk.lockfile import Owner
from embedq.storage.ownership import find_owner
from embedq.storage.read import browse
from embedq.storage.read.counts import OfflineStats, collect_stats
from embedq.storage.read.reader import DatabaseReader

if TYPE_CHECKING:
    from embedq.broker.core import Core


class CountsReport(msgspec.Struct, frozen=True):
    """The counts of all queues, the dead letters by queue and group name, and the host."""

    counts: OfflineStats
    dead: dict[tuple[str, str], int]
    owner: Owner | None
    #: The host's machine, if the database can have hosts on several.
    machine: str = ""


def counts_report(
    reader: DatabaseReader, path: str, signature: Callable[[], object]
) -> CountsReport:
    """Count the rows of the database at `path`. See `collect_stats` for `signature`."""
    owner, machine = find_owner(path)
    counts = collect_stats(reader, alive=owner is not None and owner.alive, signature=signature)
    has_dead = any(queue.dead for queue in counts.queues)
    dead = reader.read(browse.dead_letter_counts) if has_dead else {}
    return CountsReport(counts, dead, owner, machine)


def host_counts(engine: Core) -> CountsReport:
    """Count the rows of a host's database."""
    return counts_report(engine.reader, engine.path, lambda: engine.writer.commits)
