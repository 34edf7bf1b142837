"""Check a history of engine calls against the database that it left.

`feed` consumes events. After a host exits, `problems` compares the database with the states that
the history allows, and `adopt` resolves unfinished calls from the database so that the history can
continue with the next host.

A call is logged before it starts and its result after it returns. A delivery can therefore appear
before the result of the release or failure that enabled it, but never before that call.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field

from msgspec.structs import replace

from tests.reliability.harness.events import (
    Call,
    Closed,
    Delivered,
    Died,
    Elapsed,
    Event,
    Failure,
    Opened,
    Put,
    Result,
    body,
    digest,
)
from tests.reliability.harness.snapshot import Snapshot

Token = tuple[int, int]  # epoch, counter

#: The default `max_attempts`.
_ATTEMPTS = 5


@dataclass
class Track:
    """The expected state of a message in one group."""

    attempt: int = 0
    crashes: int = 0  # host crashes during its deliveries
    crashed: int = 0  # `crashes` when the latest delivery started
    token: Token = (0, 0)  # of the latest delivery
    held: bool = False
    settling: str = ""  # the name of the pending settlement call
    state: str = "waiting"  # or acked, dead
    may_end: bool = False  # the lease may have expired
    non_durable: int = 0  # attempts that may not be durable

    def end(self) -> None:
        self.held = self.may_end = False
        self.settling = ""


@dataclass
class TrackedMessage:
    """A message whose put was attempted. For `stored` and `cancelled`, None means unknown."""

    put: Put
    queue: str
    stored: bool | None = None
    seq: int | None = None
    cancelled: bool | None = False
    tracks: dict[str, Track] = field(default_factory=dict)

    def track(self, group: str) -> Track:
        return self.tracks.setdefault(group, Track())


#: A pending call, and the deliveries that it settles with their tokens.
PendingCall = tuple[Call, list[tuple[Track, Token]]]


class HistoryChecker:
    """Tracks one database across any number of hosts.

    `max_attempts` has the limits of queues that do not use the default.
    """

    def __init__(
        self, max_attempts: Mapping[str, int] | None = None, *, max_crashes: int = 3
    ) -> None:
        self._max_attempts = max_attempts or {}
        self._max_crashes = max_crashes
        #: While set, confirmed calls may be lost atomically, as with durability="normal".
        self.non_durable = False
        self._epoch = 0
        self._open: dict[int, PendingCall] = {}
        self._unknown: list[PendingCall] = []
        self._by_seq: dict[int, int] = {}
        self._copies: list[tuple[int, int]] = []  # (tag of a duplicate, returned seq)
        self._moving: dict[tuple[str, str, str], tuple[int, Track]] = {}  # by ordering key
        self.messages: dict[int, TrackedMessage] = {}
        self.violations: list[str] = []
        self.confirmed = 0
        self.settled = 0

    def feed(self, event: Event) -> None:
        match event:
            case Call():
                self._called(event)
            case Result():
                self._returned(event)
            case Failure():
                self._refused(event)
            case Opened(epoch):
                self._require(epoch > self._epoch, f"epoch {epoch} follows epoch {self._epoch}")
                self._epoch = epoch
            case Died():
                self._unknown += self._open.values()
                self._open = {}
            case Closed():
                self._closed()
            case Elapsed():
                for track in self._held_tracks():
                    track.may_end = True

    def _require(self, fact: bool, otherwise: str) -> None:  # noqa: FBT001
        if not fact:
            self.violations.append(otherwise)

    def _held_tracks(self) -> Iterator[Track]:
        for known in self.messages.values():
            yield from (track for track in known.tracks.values() if track.held)

    def _of_seq(self, seq: int) -> TrackedMessage | None:
        tag = self._by_seq.get(seq)
        return None if tag is None else self.messages[tag]

    def _called(self, call: Call) -> None:
        ends: list[tuple[Track, Token]] = []
        for put in call.puts:
            self.messages[put.tag] = TrackedMessage(put, call.queue)
        for tag, seq in zip(call.tags, call.seqs, strict=False):
            self._learn(self.messages[tag], seq)
        for seq in call.seqs:
            known = self._of_seq(seq)
            if known is None:
                continue
            if call.name == "cancel":
                known.cancelled = known.cancelled or None
            else:
                track = known.track(call.group)
                ends.append((track, track.token))
                if track.held:
                    track.settling = call.name
        self._open[call.id] = (call, ends)

    def _returned(self, result: Result) -> None:
        call, ends = self._open.pop(result.id)
        if self.non_durable and call.name == "cancel":
            self._unknown.append((replace(call, seqs=result.seqs), ends))
            self._cancel_ended(call, ())
        elif self.non_durable and call.name not in {"put", "claim"}:
            self._unknown.append((call, ends))
        elif call.name == "put":
            self._put(call, result)
        elif call.name == "claim":
            for delivered in result.deliveries:
                self._delivered(call, delivered)
        elif call.name == "cancel":
            self._cancel_ended(call, result.seqs)
        else:
            for seq, (track, token) in zip(call.seqs, ends, strict=True):
                self._ended(call, seq, track, token)

    def _cancel_ended(self, call: Call, removed: tuple[int, ...]) -> None:
        others = [other for other, _ in (*self._unknown, *self._open.values())]
        undecided = {seq for other in others if other.name == "cancel" for seq in other.seqs}
        for seq in call.seqs:
            known = self._of_seq(seq)
            if known is not None and (seq in removed or seq not in undecided):
                known.cancelled = known.cancelled or seq in removed

    def _put(self, call: Call, result: Result) -> None:
        if self.non_durable:
            self._unknown.append((call, []))
        for position, put in enumerate(call.puts):
            # A planted fault confirms a put before its seq is known.
            seq = result.seqs[position] if result.seqs else None
            known = self.messages[put.tag]
            if position in result.duplicates and seq is not None:
                known.stored = False
                self._copies.append((put.tag, seq))
                continue
            self.confirmed += 1
            known.stored = None if self.non_durable else True
            if seq is not None:
                self._learn(known, seq)

    def _learn(self, known: TrackedMessage, seq: int) -> None:
        tag = known.put.tag
        other = self._by_seq.setdefault(seq, tag)
        self._require(other == tag, f"seq {seq} was given to message {other} and message {tag}")
        self._require(known.seq in {None, seq}, f"message {tag} has seqs {known.seq} and {seq}")
        known.seq = seq

    def _delivered(self, call: Call, got: Delivered) -> None:
        known = self.messages.get(got.tag)
        if known is None:
            self.violations.append(f"a delivered message was never put: {got}")
            return
        what = f"message {got.tag} (seq {got.seq}), attempt {got.attempt},"
        expected = digest(body(got.tag, known.put.size))
        self._require(got.digest == expected, f"{what} was delivered with another body")
        self._require(known.queue == call.queue, f"{what} came from queue {call.queue}")
        self._require(known.stored is not False, f"{what} was refused, but delivered")
        self._require(known.cancelled is not True, f"{what} was cancelled, but delivered")
        known.stored = known.stored if self.non_durable else True
        self._learn(known, got.seq)
        track = known.track(call.group)
        if (
            track.settling == "release"
        ):  # the release took effect, but its result is not logged yet
            track.attempt -= 1
        self._require(track.state == "waiting", f"{what} was {track.state}, but delivered")
        alone = not track.held or bool(track.settling) or track.may_end
        self._require(alone, f"{what} was already leased")
        right = track.attempt + 1
        # An interrupted claim may have started an attempt that was not logged.
        hidden = int(self._claimed(call.queue, call.group))
        self._require(right <= got.attempt <= right + hidden, f"{what} should be attempt {right}")
        limit = self._limit(known)
        self._require(
            not limit or got.attempt <= limit, f"{what} of at most {limit} was delivered"
        )
        token = (self._epoch, got.counter)
        self._require(token > track.token, f"{what} has token {token} after {track.token}")
        self._check_key(call, known, track, what)
        track.end()
        track.attempt, track.token, track.held = got.attempt, token, True
        track.crashed = track.crashes
        track.non_durable += self.non_durable

    def _claimed(self, queue: str, group: str, *more: PendingCall) -> bool:
        """Return whether the group has a claim with an unknown outcome, or one in `more`."""
        return any(
            call.name == "claim" and (call.queue, call.group) == (queue, group)
            for call, _ in (*self._unknown, *more)
        )

    def _check_key(self, call: Call, known: TrackedMessage, track: Track, what: str) -> None:
        if known.put.key is None:
            return
        of_key = (call.queue, call.group, known.put.key)
        other, before = self._moving.get(of_key, (known.put.tag, track))
        if other != known.put.tag:
            over = not before.held or bool(before.settling) or before.may_end
            self._require(over, f"{what} overlapped message {other} of its key")
        self._moving[of_key] = (known.put.tag, track)

    def _limit(self, known: TrackedMessage) -> int:
        limit = known.put.max_attempts
        return self._max_attempts.get(known.queue, _ATTEMPTS) if limit is None else limit

    def _ended(self, call: Call, seq: int, track: Track, token: Token) -> None:
        self.settled += 1
        again = track.token != token
        once = again or track.held or track.may_end
        self._require(
            once, f"the delivery of seq {seq} had ended before a {call.name} was confirmed"
        )
        known = self._of_seq(seq)
        if call.name == "ack":
            self._require(not again, f"seq {seq} was acked, but delivered again")
            track.state = "acked"
        elif call.name == "reject":
            self._require(not again, f"seq {seq} was rejected, but delivered again")
            track.state = "dead"
        elif again:
            return  # the next delivery was logged first
        elif call.name == "release":
            track.attempt -= 1
        elif known is not None and self._limit(known) and track.attempt >= self._limit(known):
            track.state = "dead"
        track.end()

    def _refused(self, refusal: Failure) -> None:
        call, ends = self._open.pop(refusal.id)
        if refusal.code in Failure.UNCERTAIN:
            self._unknown.append((call, ends))
            return
        for put in call.puts:
            self.messages[put.tag].stored = False
        if call.name == "cancel":
            self._cancel_ended(call, ())
        for track, token in ends:
            if track.token == token:
                track.settling = ""
                # This lease may have been settled even though another one was stale.
                track.may_end = track.may_end or refusal.code == "stale_lease"

    def _closed(self) -> None:
        for track in self._held_tracks():
            track.attempt -= 1
            track.end()

    def problems(self, snapshot: Snapshot) -> list[str]:
        """Return the violations in the history and the database."""
        found = [*self.violations, *snapshot.damage]
        found += [f"the message with tag {tag} is there twice" for tag in snapshot.twice]
        found += [
            f"message {tag} was never put" for tag in snapshot.seqs if tag not in self.messages
        ]
        for seq in snapshot.orphans:
            known = self._of_seq(seq)
            # A claim can discover a cancellation only after it has leased the message.
            if known is None or known.cancelled is False:
                found.append(f"deliveries of seq {seq} are left, but the message is gone")
        for known in self.messages.values():
            found += self._message(snapshot, known)
        for call, ends in (*self._unknown, *self._open.values()):
            found += self._atomicity(snapshot, call, ends)
        found += self._dedup(snapshot)
        return found

    def _message(self, snapshot: Snapshot, known: TrackedMessage) -> Iterator[str]:
        tag = known.put.tag
        seq = snapshot.seqs.get(tag, known.seq)
        if tag in snapshot.seqs:
            if known.stored is False:
                yield f"message {tag} was refused, but is there"
            if known.seq not in {None, seq}:
                yield f"message {tag} had seq {known.seq} and has seq {seq}"
            yield from self._body(snapshot, known, snapshot.seqs[tag])
        elif not known.stored:
            return
        groups = snapshot.groups.get(known.queue, {})
        acked = all(known.track(group).state == "acked" for group in groups)
        if groups and acked and tag not in snapshot.seqs:
            return  # the common case
        if seq is None or not groups:
            if known.cancelled is False and tag not in snapshot.seqs:
                yield f"message {tag} is lost: its put was confirmed"
            return
        for group in groups:
            yield from self._place(snapshot, known, known.track(group), seq, group)
        everywhere = all(
            snapshot.states(seq, known.queue, group) != {"waiting"} for group in groups
        )
        if everywhere and seq in snapshot.messages and known.queue not in snapshot.retained:
            yield f"message {tag} (seq {seq}) is settled everywhere, but still stored"

    @staticmethod
    def _body(snapshot: Snapshot, known: TrackedMessage, seq: int) -> Iterator[str]:
        expected = body(known.put.tag, known.put.size)
        bodies = [snapshot.messages[seq][1]] if seq in snapshot.messages else []
        bodies += [letter.body for (of, _), letter in snapshot.dead.items() if of == seq]
        if any(found != expected for found in bodies):
            yield f"message {known.put.tag} (seq {seq}) has another body"

    def _place(
        self, snapshot: Snapshot, known: TrackedMessage, track: Track, seq: int, group: str
    ) -> Iterator[str]:
        states = snapshot.states(seq, known.queue, group)
        allowed = self._allowed(known, track, seq <= snapshot.groups[known.queue][group])
        what = f"message {known.put.tag} (seq {seq}) in {known.queue}/{group}"
        if len(states) > 1:
            yield f"{what} is in two places: {sorted(states)}"
        elif not states <= allowed:
            yield f"{what} is {', '.join(states)}, but must be {' or '.join(sorted(allowed))}"
        elif states != {"settled"}:
            yield from self._attempts(snapshot, known, track, seq, group)

    def _allowed(self, known: TrackedMessage, track: Track, below_floor: bool) -> set[str]:  # noqa: FBT001
        allowed = {{"acked": "settled"}.get(track.state, track.state)}
        if track.state == "waiting":
            if track.may_end and track.held:
                allowed |= {"settled", "dead"}
            if track.settling == "ack":
                allowed.add("settled")
            if track.settling == "reject" or self._exhausted(known, track):
                allowed.add("dead")
            if known.cancelled is True:
                allowed = allowed - {"waiting"} | {"settled"}
            if known.cancelled is None or below_floor:
                allowed.add("settled")
        return allowed

    def _exhausted(self, known: TrackedMessage, track: Track) -> bool:
        limit = self._limit(known)
        if track.crashes >= self._max_crashes:
            return True
        return bool(limit) and track.attempt >= limit and (not track.held or bool(track.settling))

    def _attempts(
        self, snapshot: Snapshot, known: TrackedMessage, track: Track, seq: int, group: str
    ) -> Iterator[str]:
        numbers = snapshot.attempts(seq, group)
        what = f"message {known.put.tag} (seq {seq}) in {known.queue}/{group}"
        if numbers != list(range(1, len(numbers) + 1)):
            yield f"{what} has attempts {numbers}"
        low = high = track.attempt
        if track.settling == "release" or track.may_end:
            low -= 1
        low -= track.non_durable
        if self._claimed(known.queue, group, *self._open.values()) and (
            not track.held or track.settling or track.may_end
        ):
            high += 1
        if not low <= len(numbers) <= high:
            yield f"{what} has {len(numbers)} attempts, not {low} to {high}"
        rows = snapshot.deliveries.get((seq, group), [])
        if track.attempt and len(rows) == track.attempt and not track.may_end:
            crashes = rows[-1].crashes
            if rows[-1].token == track.token and crashes != track.crashed:
                yield f"{what} has {crashes} crashes, not {track.crashed}"

    def _atomicity(
        self, snapshot: Snapshot, call: Call, ends: list[tuple[Track, Token]]
    ) -> Iterator[str]:
        """Check that a call with an unknown outcome was atomic."""
        if call.name == "put":
            # A message with a dedup key may be missing because it was a duplicate.
            there = []
            for tag in [put.tag for put in call.puts if put.dedup is None]:
                known = self.messages[tag]
                seen = known.cancelled is not False or any(
                    track.token > (0, 0) for track in known.tracks.values()
                )
                # A delivery or a cancel proves the put, unless both were lost together.
                if tag in snapshot.seqs or not (seen and self.non_durable):
                    there.append(seen or tag in snapshot.seqs)
        elif call.name in {"ack", "reject"}:
            there = [
                snapshot.states(seq, call.queue, call.group) != {"waiting"}
                for seq, (track, token) in zip(call.seqs, ends, strict=True)
                if track.token == token and not track.may_end and self._is_sure(seq)
            ]
        else:
            return
        if any(there) and not all(there):
            yield f"a call was partially applied: {sum(there)} of {len(there)} of {call}"

    def _is_sure(self, seq: int) -> bool:
        known = self._of_seq(seq)
        return known is not None and known.stored is True

    def _dedup(self, snapshot: Snapshot) -> Iterator[str]:
        firsts: dict[tuple[str, str], int] = {}
        for tag, known in self.messages.items():
            if known.put.dedup is None or not (known.stored or tag in snapshot.seqs):
                continue
            first = firsts.setdefault((known.queue, known.put.dedup), tag)
            if first != tag:
                yield f"messages {first} and {tag} have the same dedup key, and both are stored"
        for tag, seq in self._copies:
            known = self.messages[tag]
            first = firsts.get((known.queue, known.put.dedup or ""), 0)
            original = self.messages.get(first)
            returned = None if original is None else snapshot.seqs.get(first, original.seq)
            if returned is not None and returned != seq:
                yield f"the put of message {tag} returned seq {seq}, not {returned}"

    def adopt(self, snapshot: Snapshot) -> None:
        """Resolve unknown outcomes from the database before the next host starts."""
        for tag, known in self.messages.items():
            seq = snapshot.seqs.get(tag, known.seq)
            known.stored = bool(known.stored or tag in snapshot.seqs)
            if not known.stored or seq is None:
                continue
            self._learn(known, seq)
            if known.cancelled is None:
                known.cancelled = tag not in snapshot.seqs
            for group in snapshot.groups.get(known.queue, {}):
                self._adopt(snapshot, known, known.track(group), group)
        self._unknown, self._moving = [], {}

    @staticmethod
    def _adopt(snapshot: Snapshot, known: TrackedMessage, track: Track, group: str) -> None:
        assert known.seq is not None
        place = next(iter(snapshot.states(known.seq, known.queue, group)))
        track.state = "acked" if place == "settled" else place
        rows = snapshot.deliveries.get((known.seq, group), [])
        track.attempt = len(snapshot.attempts(known.seq, group))
        if rows and place == "waiting":
            track.token = rows[-1].token
            track.crashed = rows[-1].crashes
            track.crashes = track.crashed + (rows[-1].ended is None)
        track.end()
