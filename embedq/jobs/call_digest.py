"""Detect that a resumed job passes other calls to a gather than it did in an earlier run."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final
from zlib import crc32

from embedq.jobs.codec import parse_call

_split_items: Final = re.compile(rb"[][{},]").split


def digest_calls(bodies: Iterable[bytes]) -> str:
    """Return a checksum of the calls' signatures, a colon, and a checksum of the ordered calls.

    The order of the items inside an argument is ignored, because that of a set differs between
    processes.
    """
    signatures, checksum = set(), 0
    for call in map(parse_call, bodies):
        keywords = sorted(call.kwargs)
        signatures.add((call.job, len(call.args), *keywords))
        values = map(bytes, (*call.args, *map(call.kwargs.__getitem__, keywords)))
        parts = [call.job.encode(), *map(_without_order, values)]
        checksum = crc32(b"\n".join(parts) + b"\0", checksum)
    return f"{crc32(ascii(sorted(signatures)).encode()):x}:{checksum:x}"


def _without_order(value: bytes) -> bytes:
    return b",".join(sorted(_split_items(value))) if value[0] in b"[{" else value


def calls_differ(stored: str, current: str) -> bool:
    """Return whether two digests have the same signatures, but other calls.

    Other signatures mean that a deployment has renamed a job or changed its parameters. The calls
    cannot be compared then, and the workflows that are in progress must continue.
    """
    return stored != current and stored.partition(":")[0] == current.partition(":")[0]
