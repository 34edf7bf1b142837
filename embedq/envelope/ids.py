"""Message ids.

An id has 32 hexadecimal digits: 12 for the sequence number, so that ids sort in put order, and 20
for a keyed hash that ties the id to one database. A message in an outbox has no sequence number
yet, so its id is "f", 11 digits for the time in milliseconds, and 20 random digits.
"""

import os
import time
from collections.abc import Iterable
from hashlib import blake2b
from hmac import compare_digest
from typing import Final

from embedq.clock import SystemClock
from embedq.errors import InvalidOption, LimitExceeded, UnknownMessage, short_repr

SEQ_MAX: Final = (1 << 48) - 1
KEY_BYTES: Final = 16
_TAG_BYTES: Final = 10
_SEQ_DIGITS: Final = 12
_ID_CHARS: Final = _SEQ_DIGITS + 2 * _TAG_BYTES
_HEX: Final = frozenset("0123456789abcdef")
_OUTBOX_HINT: Final = (
    "a relayed message has a new id, which queue.peek() and `embedq peek QUEUE` show"
)
#: The header in which a job call that came from an outbox keeps the id of its handle.
OUTBOX_ID_HEADER: Final = "outbox-id"

#: The start of the year 2025, and the rate of the limit of seqs. No release may lower the limit.
_LIMIT_START_S: Final = 1_735_689_600
_SEQS_PER_S: Final = 200_000
#: The limit reaches this value in 2064. The remaining seqs are kept for messages.
_HIGHEST_LIMIT: Final = SEQ_MAX // 8 * 7
_MIN_RANDOM_SKIP: Final = 100_000_000


def _seq_limit() -> int:
    return int((SystemClock.time() - _LIMIT_START_S) * _SEQS_PER_S)


def skip_lost_seqs(reserved: int) -> int:
    """Return the seq after which a database continues if it may lack commits.

    A backup does not know which seqs were issued after it, or by an earlier restore of it. All
    copies of a database therefore share a limit that grows with the time, and that no host
    exceeds. The result is that limit.
    """
    limit = _seq_limit()
    if reserved <= limit < _HIGHEST_LIMIT:
        return limit
    # The clock is or was wrong. A random distance separates two restores of one backup.
    return reserved + _MIN_RANDOM_SKIP + int.from_bytes(os.urandom(4))


def wait_for_seq_limit(seq: int) -> None:
    """Wait until a host may reserve `seq`. Only one that has just skipped seqs can be too early.

    A wait of more than a second would mean that the clock is or was wrong, and is omitted.
    """
    if 0 < (excess := seq - _seq_limit()) <= _SEQS_PER_S:
        time.sleep(excess / _SEQS_PER_S)


def new_outbox_ids(now_ms: int, count: int) -> list[str]:
    """Generate the ids of outbox rows. The time keeps new entries together in an index."""
    prefix = f"f{now_ms % (1 << 44):011x}"
    return sorted([prefix + os.urandom(_TAG_BYTES).hex() for _ in range(count)])


def is_outbox_id(value: object) -> bool:
    """Return whether a value has the form of an id from `new_outbox_ids`."""
    is_id = isinstance(value, str) and len(value) == _ID_CHARS and _HEX.issuperset(value)
    return is_id and str(value).startswith("f")


def new_store_key() -> bytes:
    """Generate the random key that a new database uses for its message ids."""
    return os.urandom(KEY_BYTES)


_ID_HINT: Final = "use the id of a receipt, a delivery, a peeked message or a dead letter"


class MessageIds:
    """Converts between sequence numbers and message ids for one database.

    A guessed id, or one from another database, fails to decode. A client therefore cannot settle a
    message that it never received.

    Attributes:
        is_replaced: A client has found the database recreated or restored, and has a new object.
        earlier: The objects that this client had before.
    """

    __slots__ = ("_key", "earlier", "is_replaced")

    def __init__(self, key: bytes, previous: "MessageIds | None" = None) -> None:
        if len(key) != KEY_BYTES:
            msg = f"store key must be {KEY_BYTES} bytes, got {len(key)}"
            raise InvalidOption(msg, hint="use the store's key, or new_store_key()")
        self._key = bytes(key)
        self.is_replaced = False
        self.earlier: list[MessageIds] = [previous, *previous.earlier] if previous else []

    def encode(self, seq: int) -> str:
        """Return the id for `seq`. Raises LimitExceeded if it needs more than 48 bits."""
        if not 0 <= seq <= SEQ_MAX:
            msg = f"seq {seq} does not fit in 48 bits"
            raise LimitExceeded(msg, hint="create a new database; this one has used all its ids")
        return f"{seq:012x}{self._tag(seq)}"

    def encode_many(self, seqs: Iterable[bytes]) -> bytes:
        """Return the concatenated ids of valid seqs, each given as eight big-endian bytes."""
        keyed = blake2b(key=self._key, digest_size=_TAG_BYTES)
        parts: list[bytes] = []
        for seq in seqs:
            hasher = keyed.copy()
            hasher.update(seq)
            parts += (seq[2:], hasher.digest())
        return b"".join(parts).hex().encode()

    def decode(self, message_id: str) -> int:
        """Return the sequence number of an id. Raises UnknownMessage if the id is invalid."""
        if not _is_text(message_id) or len(message_id) != _ID_CHARS:
            raise _unknown(message_id, "is not 32 hexadecimal characters", _ID_HINT)
        if not _HEX.issuperset(message_id):
            raise _unknown(message_id, "has characters other than 0-9 and a-f", _ID_HINT)
        seq = int(message_id[:_SEQ_DIGITS], 16)
        if not compare_digest(self._tag(seq), message_id[_SEQ_DIGITS:]):
            if is_outbox_id(message_id):
                problem = "was not issued by this store; it has the form of an outbox row's id"
                raise _unknown(message_id, problem, _OUTBOX_HINT)
            raise _unknown(message_id, "was not issued by this store")
        return seq

    def ending_with(self, seqs: Iterable[int], digits: str) -> list[int]:
        """Return the seqs whose ids end with an even number of hexadecimal digits, at most 20."""
        key, end = self._key, bytes.fromhex(digits)
        return [
            seq
            for seq in seqs  # `_tag` is inlined, because a search passes every seq
            if blake2b(seq.to_bytes(8), key=key, digest_size=_TAG_BYTES).digest().endswith(end)
        ]

    def _tag(self, seq: int) -> str:
        return blake2b(seq.to_bytes(8, "big"), key=self._key, digest_size=_TAG_BYTES).hexdigest()

    def __eq__(self, other: object) -> bool:
        return isinstance(other, MessageIds) and compare_digest(self._key, other._key)

    def __hash__(self) -> int:
        return hash(self._key)

    def __repr__(self) -> str:
        return "MessageIds(key=…)"


def _is_text(value: object) -> bool:
    return isinstance(value, str)


def _unknown(message_id: object, problem: str, hint: str | None = None) -> UnknownMessage:
    return UnknownMessage(f"message id {short_repr(message_id)} {problem}", hint=hint)
