"""Check the guarantees P1 to P10 against a journal and the final state of the database."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from tests.reliability.harness.events import (
    Call,
    Closed,
    Failure,
    Opened,
    Put,
    Result,
    body,
    digest,
)
from tests.reliability.harness.journal import DeadLettered, Line, Settled, Settling, Stale, Start
from tests.reliability.harness.snapshot import DeadRow, Snapshot

#: The origin of a redriven copy that is known only from its own copies.
UNKNOWN = -1


@dataclass(eq=False)
class Delivered:
    """A started delivery and the lines about its settlement."""

    line: Line
    start: Start
    host: int
    settling: Line | None = None
    settled: Line | None = None
    stale: Line | None = None

    @property
    def how(self) -> str:
        """The intended disposition, or "" if settlement never began."""
        record = None if self.settling is None else self.settling.record
        return record.how if isinstance(record, Settling) else ""

    def may_be_over(self, at: int) -> bool:
        """Return whether the delivery may have been settled or have expired by `at`."""
        return self.settling is not None or self.lease_over(at)

    def lease_over(self, at: int) -> bool:
        return bool(self.start.until) and at >= self.start.until

    @property
    def lines(self) -> list[Line]:
        found = (self.line, self.settling, self.settled, self.stale)
        return [line for line in found if line is not None]


@dataclass(eq=False)
class Track:
    """The deliveries and the dead-letter event of a message in one group."""

    deliveries: list[Delivered] = field(default_factory=list)
    dead_lettered: Line | None = None

    @property
    def last(self) -> Delivered | None:
        return self.deliveries[-1] if self.deliveries else None

    @property
    def acked(self) -> Delivered | None:
        """A delivery whose ack was confirmed."""
        found = (d for d in self.deliveries if d.how == "done" and d.settled is not None)
        return next(found, None)


@dataclass(eq=False)
class Message:
    """A message whose put was attempted."""

    put: Put
    queue: str
    called: Line
    returned: Line | None = None
    refused: Line | None = None
    result: int = 0  # the seq returned for a duplicate
    seqs: dict[int, int] = field(default_factory=dict)  # seq: origin, 0 for none

    @property
    def lines(self) -> list[Line]:
        found = (self.called, self.returned, self.refused)
        return [line for line in found if line is not None]


@dataclass(eq=False)
class AdminCall:
    """A call other than a put."""

    called: Line
    call: Call
    returned: Line | None = None


class JournalState:
    """The state of all messages, calls and hosts, built from journal lines."""

    def __init__(self) -> None:
        self.messages: dict[int, Message] = {}  # by tag
        self.tags: dict[int, int] = {}  # by seq
        self.tracks: dict[tuple[int, str], Track] = defaultdict(Track)  # by seq and group
        self.calls: dict[str, list[AdminCall]] = defaultdict(list)  # by name
        self.cancelled: dict[int, Line] = {}  # by seq
        self.hosts: list[list[Line]] = []  # the first and the last line of each
        self.closed = True
        self.opened: Line | None = None
        self._open: dict[int, Message | AdminCall | list[Message]] = {}  # by id of the call
        self.active: dict[int, Delivered] = {}  # the current host's deliveries, by token
        self.slots: dict[str, list[Delivered]] = {}

    @property
    def host(self) -> int:
        """The number of the current host, starting at 1."""
        return len(self.hosts)

    def feed(self, line: Line) -> None:
        if self.hosts and not isinstance(line.record, Opened):
            self.hosts[-1][1] = line
        match line.record:
            case Opened():
                self._opened(line)
            case Closed():
                self._closed(line)
            case Call():
                self._called(line, line.record)
            case Result():
                self._returned(line, line.record)
            case Failure():
                self._refused(line, line.record)
            case Start():
                self._started(line, line.record)
            case DeadLettered():
                self.tracks[line.record.seq, line.record.group].dead_lettered = line
            case Settling() | Settled() | Stale():
                self._ended(line, line.record)

    def _ended(self, line: Line, record: Settling | Settled | Stale) -> None:
        delivered = self.active.get(record.counter)
        if delivered is not None:
            setattr(delivered, type(record).__name__.lower(), line)

    def _opened(self, line: Line) -> None:
        self.hosts.append([line, line])
        self.opened = line
        self.closed = False
        self.active, self.slots = {}, {}

    def _closed(self, line: Line) -> None:
        """Treat the remaining deliveries as released."""
        self.closed = True
        for delivered in self.active.values():
            if delivered.settling is None:
                given_back = Settling(delivered.start.counter, "released")
                delivered.settling = line._replace(record=given_back)

    def _called(self, line: Line, call: Call) -> None:
        if call.name == "put":
            made = [Message(put, call.queue, line) for put in call.puts]
            for message in made:
                # A put with a dedup key may be repeated after a crash.
                self.messages.setdefault(message.put.tag, message)
            self._open[call.id] = [self.messages[message.put.tag] for message in made]
        else:
            other = AdminCall(line, call)
            self._open[call.id] = other
            self.calls[call.name].append(other)

    def _returned(self, line: Line, result: Result) -> None:
        made = self._open.pop(result.id, None)
        if isinstance(made, AdminCall):
            made.returned = line
            if made.call.name == "cancel":
                self.cancelled.update(dict.fromkeys(result.seqs, line))
        elif isinstance(made, list):
            for position, message in enumerate(made):
                message.returned = message.returned or line
                seq = result.seqs[position] if result.seqs else 0
                if position in result.duplicates:
                    message.result = seq
                elif seq:
                    self.learn(message, seq)

    def _refused(self, line: Line, refusal: Failure) -> None:
        made = self._open.pop(refusal.id, None)
        if isinstance(made, list) and refusal.code not in Failure.UNCERTAIN:
            for message in made:
                message.refused = line

    def learn(self, message: Message, seq: int, origin: int = 0) -> None:
        """Record a seq of a message."""
        message.seqs.setdefault(seq, origin)
        self.tags.setdefault(seq, message.put.tag)

    def _started(self, line: Line, start: Start) -> None:
        found = Delivered(line, start, self.host)
        if start.slot:
            before = self.slots.get(start.slot, [])
            if before and before[0].start.run != start.run:
                # The previous run was settled no later than this claim.
                for earlier in before:
                    if earlier.settling and not (earlier.settled or earlier.stale):
                        earlier.settled = line
                before = []
            self.slots[start.slot] = [*before, found]
        self.active[start.counter] = found
        self.tracks[start.seq, start.group].deliveries.append(found)
        message = self.messages.get(start.tag)
        if message is not None:
            if start.origin and start.origin not in self.tags:
                # A copy can be dead-lettered by a crash or its TTL before it is delivered.
                self.learn(message, start.origin, UNKNOWN if message.seqs else 0)
            self.learn(message, start.seq, start.origin)

    def died(self, delivered: Delivered) -> bool:
        """Return whether the host crashed during the delivery."""
        if delivered.settling is not None or (delivered.host == self.host and not self.closed):
            return False
        return not delivered.lease_over(self.hosts[delivered.host - 1][1].at)

    def may_be_removed(self, message: Message, seq: int) -> bool:
        """Return whether a cancel or purge may have removed a message. `seq` is 0 if unknown."""
        cancelled = {
            each
            for made in self.calls["cancel"]
            if made.call.queue == message.queue
            for each in made.call.seqs
        }
        if seq in cancelled or (not seq and not cancelled <= self.tags.keys()):
            return True
        return any(
            made.call.queue == message.queue
            and (made.returned is None or made.returned.number > message.called.number)
            for made in self.calls["purge"]
        )

    def purged(self, message: Message) -> Line | None:
        """Return the result line of a purge that started after the put was confirmed."""
        for made in self.calls["purge"]:
            confirmed = message.returned
            if (
                made.call.queue == message.queue
                and made.returned is not None
                and confirmed is not None
                and confirmed.number < made.called.number
                and not any(message.seqs.values())
            ):
                return made.returned
        return None

    def settled_by_id(self, seq: int, group: str, how: str | None = None) -> bool:
        """Return whether the message was the target of `settle_by_id`, optionally with `how`."""
        return any(
            seq in made.call.seqs and made.call.group == group and how in {None, made.call.how}
            for made in self.calls["by_id"]
        )

    def serving_ms(self, since: int, until: int) -> int:
        """Return the total host uptime between two timestamps."""
        return sum(
            max(0, min(until, last.at) - max(since, first.at)) for first, last in self.hosts
        )

    def serves_after(self, host: int) -> int | None:
        """Return the start time of the next host."""
        return self.hosts[host][0].at if host < len(self.hosts) else None


class Violation(NamedTuple):
    """A violated guarantee, the message concerned, and the journal lines that show it."""

    guarantee: str
    tag: int
    what: str
    evidence: tuple[Line, ...] = ()

    def __str__(self) -> str:
        lines = "".join(f"\n    {line}" for line in self.evidence)
        return f"{self.guarantee}: message {self.tag} {self.what}{lines}"


@dataclass(frozen=True)
class Rules:
    """The configuration of the run that wrote a journal.

    Attributes:
        max_attempts: The limits of queues that do not use the default.
        ordered: Queues without delays and with a single sequential consumer.
        drops: Queues that drop their oldest message when full.
        drained: The last host ran until all queues were empty.
    """

    max_attempts: Mapping[str, int] = field(default_factory=dict)
    ordered: frozenset[str] = frozenset()
    drops: frozenset[str] = frozenset()
    max_crashes: int = 3
    redelivery_ms: int = 10_000
    drained: bool = True

    def limit(self, message: Message) -> int:
        """Return a message's attempt limit; 0 means unlimited."""
        own = message.put.max_attempts
        return self.max_attempts.get(message.queue, 5) if own is None else own


class LineChecker:
    """Checks each journal line against the lines before it."""

    def __init__(self, rules: Rules) -> None:
        self.rules = rules
        self.state = JournalState()
        self.violations: list[Violation] = []
        self._keys: dict[tuple[str, str, str], list[Delivered]] = {}
        # By seq and group: the violations that hold if no earlier host had claimed the message.
        self._overtaken: dict[tuple[int, str], list[Violation]] = defaultdict(list)

    def feed(self, line: Line) -> None:
        record = line.record
        if isinstance(record, Start):
            self.violations += self._start(line, record)
        elif isinstance(record, Settled):
            self.violations += self._settled(line, record)
        elif isinstance(record, Stale):
            self.violations += self._stale(line, record)
        self.state.feed(line)
        if isinstance(record, Start):
            self._note_key(record)

    def _start(self, line: Line, start: Start) -> Iterator[Violation]:
        message = self.state.messages.get(start.tag)
        if message is None:
            yield Violation("P4", start.tag, "was delivered but never put", (line,))
            return
        yield from self._content(line, start, message)
        yield from self._copies(line, start, message)
        track = self.state.tracks[start.seq, start.group]
        yield from self._already_settled(line, start, message, track)
        yield from self._concurrency(line, start, track)
        yield from self._attempt(line, start, message, track)
        # A host crash can hide the first attempt from the journal.
        is_first = start.attempt == 1 and not track.deliveries
        if is_first:
            yield from self._overtaken.pop((start.seq, start.group), ())
        if message.queue in self.rules.ordered and is_first and not start.origin:
            yield from self._order(line, start, message)

    @staticmethod
    def _content(line: Line, start: Start, message: Message) -> Iterator[Violation]:
        evidence = (*message.lines, line)
        if start.digest != digest(body(start.tag, message.put.size)):
            yield Violation("P4", start.tag, "was delivered with another body", evidence)
        if start.queue != message.queue:
            yield Violation("P4", start.tag, f"came from queue {start.queue}", evidence)
        if message.refused is not None and message.returned is None:
            yield Violation("P4", start.tag, "was refused, but delivered", evidence)

    def _copies(self, line: Line, start: Start, message: Message) -> Iterator[Violation]:
        state = self.state
        seqs = [seq for seq, origin in message.seqs.items() if not origin and seq != start.seq]
        if start.origin:
            if state.tags.get(start.origin, start.tag) != start.tag:
                yield Violation("P4", start.tag, f"is not a copy of seq {start.origin}", (line,))
            if not any(made.call.queue == message.queue for made in state.calls["redrive"]):
                yield Violation("P4", start.tag, "has no redrive call", (*message.lines, line))
            acked = state.tracks.get((start.origin, start.group), Track()).acked
            if acked is not None:
                yield Violation("P3", start.tag, "was acked, but redriven", (*acked.lines, line))
        elif seqs:
            what = f"was put twice: it has seq {seqs[0]} and seq {start.seq}"
            yield Violation("P10", start.tag, what, (*message.lines, line))
        if state.tags.get(start.seq, start.tag) != start.tag:
            what = f"has seq {start.seq}, which is that of message {state.tags[start.seq]}"
            yield Violation("P4", start.tag, what, (*message.lines, line))

    def _already_settled(
        self, line: Line, start: Start, message: Message, track: Track
    ) -> Iterator[Violation]:
        acked = track.acked
        if acked is not None:
            lines = (*message.lines, *acked.lines, line)
            yield Violation("P3", start.tag, "was acked, but delivered again", lines)
        # A message rejected by ID may have been claimed before, and log its start afterwards.
        if track.dead_lettered is not None and not self.state.settled_by_id(
            start.seq, start.group
        ):
            lines = (*message.lines, track.dead_lettered, line)
            yield Violation("P7", start.tag, "is a dead letter, but delivered again", lines)
        removed = self.state.cancelled.get(start.seq)
        if removed is not None:
            lines = (*message.lines, removed, line)
            yield Violation("P2", start.tag, "was cancelled, but delivered", lines)
        purged = None if start.origin else self.state.purged(message)
        opened = self.state.opened
        # A message can be purged between its claim and the start of its handler.
        if purged is not None and opened is not None and purged.number < opened.number:
            lines = (*message.lines, purged, line)
            yield Violation("P2", start.tag, "was purged, but delivered", lines)

    def _concurrency(self, line: Line, start: Start, track: Track) -> Iterator[Violation]:
        last = track.last
        if last is not None and self._is_running(last, line):
            loose = self.state.settled_by_id(start.seq, start.group)
            if not loose:
                what = "was delivered twice concurrently"
                yield Violation("P9", start.tag, what, (*last.lines, line))
        key = self._key_of(start)
        for other in () if key is None else self._keys.get(key, ()):
            if other.start.seq > start.seq:
                what = f"was delivered after seq {other.start.seq} of its key"
                yield Violation("P9", start.tag, what, (other.line, line))
                break
            if other.start.seq != start.seq and self._is_running(other, line):
                what = f"was delivered while seq {other.start.seq} of its key was running"
                yield Violation("P9", start.tag, what, (*other.lines, line))

    def _is_running(self, delivered: Delivered, line: Line) -> bool:
        return delivered.host == self.state.host and not delivered.may_be_over(line.at)

    def _key_of(self, start: Start) -> tuple[str, str, str] | None:
        message = self.state.messages.get(start.tag)
        if message is None or message.put.key is None:
            return None
        return (start.queue, start.group, message.put.key)

    def _note_key(self, start: Start) -> None:
        key = self._key_of(start)
        if key is not None:
            self._keys.setdefault(key, []).append(self.state.active[start.counter])

    def _attempt(
        self, line: Line, start: Start, message: Message, track: Track
    ) -> Iterator[Violation]:
        state = self.state
        limit = self.rules.limit(message)
        before = track.deliveries
        lines = (*(line for each in before for line in each.lines), line)
        if limit and start.attempt > limit:
            yield Violation("P5", start.tag, f"has attempt {start.attempt} of {limit}", lines)
        last = track.last
        low = high = 1
        if last is not None:
            low = last.start.attempt + (last.how != "released")
            high = last.start.attempt + 1
        # Each host crash can hide one delivery that was claimed but not logged.
        high += state.host - (1 if last is None else last.host)
        if not low <= start.attempt <= high and not state.settled_by_id(start.seq, start.group):
            what = f"has attempt {start.attempt}, expected {low} to {high}"
            yield Violation("P5", start.tag, what, lines)
        crashes = sum(state.died(each) for each in before)
        if crashes >= self.rules.max_crashes and not state.settled_by_id(start.seq, start.group):
            what = f"was delivered again after {crashes} crashes"
            yield Violation("P5", start.tag, what, lines)

    def _order(self, line: Line, start: Start, message: Message) -> Iterator[Violation]:
        """Check that a first delivery does not overtake a waiting message."""
        free = self._free_since(start)
        rank = (-message.put.priority, start.seq)
        for other in self.state.messages.values():
            if other.queue != message.queue or other is message or not other.seqs:
                continue
            seq = next(iter(other.seqs))
            returned = other.returned
            if returned is None or returned.number > free or other.result:
                continue
            if (-other.put.priority, seq) > rank or self._was_seen(seq, start.group):
                continue
            if other.put.ttl_ms or self.state.may_be_removed(other, seq):
                continue
            what = f"was delivered before message {other.put.tag}, which came first"
            violation = Violation("P9", start.tag, what, (*other.lines, line))
            if other.called.number > self.state.opened.number:
                yield violation
            else:
                # A message that a killed host had claimed can wait for another crash suspect.
                self._overtaken[seq, start.group].append(violation)

    def _was_seen(self, seq: int, group: str) -> bool:
        track = self.state.tracks.get((seq, group))
        return track is not None and bool(track.deliveries or track.dead_lettered)

    def _free_since(self, start: Start) -> int:
        """Return the line number at which the consumer became free."""
        before = self.state.slots.get(start.slot)
        if before and before[-1].settling is not None:
            return before[-1].settling.number
        return 0 if self.state.opened is None else self.state.opened.number

    def _settled(self, line: Line, settled: Settled) -> Iterator[Violation]:
        delivered = self.state.active.get(settled.counter)
        if delivered is None or delivered.settling is None:
            yield Violation("P6", 0, "was settled with an unknown token", (line,))
            return
        start = delivered.start
        lines = (*delivered.lines, line)
        if delivered.settled is not None:
            yield Violation("P6", start.tag, "was settled twice", lines)
        for other in self.state.tracks[start.seq, start.group].deliveries:
            newer = other.line.number > delivered.line.number
            if newer and other.line.number < delivered.settling.number:
                what = "was settled by the token of an earlier delivery"
                yield Violation("P6", start.tag, what, (delivered.line, other.line, *lines[1:]))

    def _stale(self, line: Line, stale: Stale) -> Iterator[Violation]:
        delivered = self.state.active.get(stale.counter)
        if delivered is None:
            yield Violation("P6", 0, "has an unknown stale token", (line,))
            return
        start, state = delivered.start, self.state
        message = state.messages.get(start.tag)
        if delivered.settled is not None or delivered.lease_over(line.at):
            return
        if message is None or state.settled_by_id(start.seq, start.group):
            return
        if not state.may_be_removed(message, start.seq):
            lines = (*delivered.lines, line)
            yield Violation("P6", start.tag, "was reported stale with a valid lease", lines)


def check_lines(lines: Sequence[Line], rules: Rules) -> LineChecker:
    reading = LineChecker(rules)
    for line in lines:
        reading.feed(line)
    return reading


def count_settlements(lines: Sequence[Line]) -> int:
    return sum(isinstance(line.record, Settling) for line in lines)


def check(lines: Sequence[Line], snapshot: Snapshot, rules: Rules) -> list[Violation]:
    """Return the violations in a journal and in the database that its hosts left."""
    reading = check_lines(lines, rules)
    final = FinalStateChecker(reading.state, snapshot, rules, lines[-1].at if lines else 0)
    return [*reading.violations, *final.problems()]


class FinalStateChecker:
    """Compares the journal with the final state of the database."""

    def __init__(self, state: JournalState, snapshot: Snapshot, rules: Rules, now: int) -> None:
        self.state = state
        self.snapshot = snapshot
        self.rules = rules
        self.now = now
        for seq in snapshot.all_seqs():
            message = state.messages.get(snapshot.tag(seq))
            if message is not None:
                state.learn(message, seq, snapshot.origins.get(seq, 0))
        self.copies = Counter(
            origin
            for message in state.messages.values()
            for origin in message.seqs.values()
            if origin > 0
        )

    def problems(self) -> Iterator[Violation]:
        for text in self.snapshot.damage:
            yield Violation("P4", 0, f"the file: {text}")
        yield from self._bodies()
        for message in self.state.messages.values():
            yield from self._message(message)
            for seq in message.seqs:
                for group in self.snapshot.groups.get(message.queue, {}):
                    track = self.state.tracks.get((seq, group), Track())
                    yield from self._final_state(message, seq, group, track)
                    yield from self._redelivery_delay(message, track)
        for (seq, group), letter in self.snapshot.dead.items():
            yield from self._letter(seq, group, letter)
        yield from self._redriven()
        yield from self._batches()
        yield from self._runs()

    def _bodies(self) -> Iterator[Violation]:
        for seq in self.snapshot.all_seqs():
            tag = self.snapshot.tag(seq)
            message = self.state.messages.get(tag)
            if message is None:
                yield Violation("P4", tag, f"is stored as seq {seq} but was never put")
            elif any(found != body(tag, message.put.size) for found in self.snapshot.bodies(seq)):
                yield Violation("P4", tag, f"is in the file with another body (seq {seq})")

    def _message(self, message: Message) -> Iterator[Violation]:
        tag, lines = message.put.tag, tuple(message.lines)
        originals = [seq for seq, origin in message.seqs.items() if not origin]
        if len(originals) > 1:
            yield Violation("P10", tag, f"was put twice: it has seqs {sorted(originals)}", lines)
        if message.refused is not None and message.returned is None and originals:
            yield Violation("P4", tag, "was refused, but stored", lines)
        if message.put.dedup is not None:
            yield from self._dedup(message, originals)
        elif message.returned is not None and not originals:
            # A planted fault confirms a put before its seq is known.
            yield Violation("P1", tag, "is lost: its put was confirmed", lines)

    def _dedup(self, message: Message, originals: list[int]) -> Iterator[Violation]:
        tag, key, lines = message.put.tag, message.put.dedup, tuple(message.lines)
        same = [
            other
            for other in self.state.messages.values()
            if (other.queue, other.put.dedup) == (message.queue, key)
        ]
        stored = [other.put.tag for other in same if other.seqs]
        if originals and len(stored) > 1 and tag == stored[0]:
            what = f"has the dedup key of {stored[1:]}, and all are stored"
            yield Violation("P10", tag, what, lines)
        if message.returned is not None and not stored and not self._may_be_removed(message):
            yield Violation("P1", tag, "is lost: its put was confirmed", lines)
        known = self.state.tags.get(message.result)
        if known is not None and known not in {other.put.tag for other in same}:
            what = f"got seq {message.result}, which belongs to message {known}"
            yield Violation("P10", tag, what, lines)

    def _may_be_removed(self, message: Message, seq: int = 0) -> bool:
        """Return whether the message may have been removed without a journal entry."""
        removed = self.state.may_be_removed(message, seq)
        return removed or message.queue in self.rules.drops

    def _final_state(
        self, message: Message, seq: int, group: str, track: Track
    ) -> Iterator[Violation]:
        tag, last = message.put.tag, track.last
        lines = (*message.lines, *(() if last is None else last.lines))
        where = f"(seq {seq}) in {message.queue}/{group}"
        states = self.snapshot.states(seq, message.queue, group)
        if len(states) > 1:
            yield Violation("P7", tag, f"{where} is in two places: {sorted(states)}", lines)
        elif states == {"waiting"}:
            removed = self.state.cancelled.get(seq) or self.state.purged(message)
            if removed is not None and not message.seqs[seq]:
                yield Violation("P2", tag, f"{where} was removed, but is there", (*lines, removed))
            if track.acked is not None:
                yield Violation("P3", tag, f"{where} was acked, but waits", lines)
            elif self.rules.drained:
                yield Violation("P2", tag, f"{where} is stuck", lines)
        elif states == {"dead"}:
            if track.acked is not None:
                yield Violation("P3", tag, f"{where} was acked, but is dead", lines)
        elif not self._is_explained(message, seq, group, track):
            yield from self._unexplained(message, seq, track, f"{where} is gone", lines)

    def _is_explained(self, message: Message, seq: int, group: str, track: Track) -> bool:
        """Return whether the journal accounts for a settled or missing message."""
        last = track.last
        if last is not None and last.how == "done":
            return True
        if self._may_be_removed(message, seq) or self.state.settled_by_id(seq, group):
            return True
        if self.copies[seq] > 0 or UNKNOWN in message.seqs.values():
            return True
        if last is None:
            return bool(message.seqs[seq]) and not self._lacks_copy(message, seq, group)
        return self._may_be_copied(message, last)

    def _lacks_copy(self, message: Message, seq: int, group: str) -> bool:
        """Return whether the group's letter of the origin of `seq` is gone, without any copy.

        Otherwise, `seq` may be the redrive of another group.
        """
        origin, tracks = message.seqs[seq], self.state.tracks
        track = tracks.get((origin, group), Track())
        last = track.last
        if last is None or (origin, group) in self.snapshot.dead:
            return False
        if track.dead_lettered is None and (last.how != "rejected" or last.settled is None):
            return False
        return not self._may_be_copied(message, last) and not any(
            (copy, group) in tracks
            or self.snapshot.states(copy, message.queue, group) != {"settled"}
            or self.state.settled_by_id(copy, group)
            or self._may_be_removed(message, copy)
            or self.copies[copy]
            for copy, other in message.seqs.items()
            if other == origin
        )

    def _may_be_copied(self, message: Message, last: Delivered) -> bool:
        """Return whether the message may have been redriven, and its copy removed undelivered."""
        for made in self.state.calls["redrive"]:
            if made.call.queue != message.queue:
                continue
            if made.returned is None:
                if self.state.may_be_removed(message, 0):
                    return True
            elif made.returned.number > last.line.number:
                seqs = getattr(made.returned.record, "seqs", ())
                if any(seq not in self.state.tags for seq in seqs):
                    return True  # `_redriven` checks the copy
        return False

    def _unexplained(
        self, message: Message, seq: int, track: Track, what: str, lines: tuple[Line, ...]
    ) -> Iterator[Violation]:
        tag, last = message.put.tag, track.last
        if track.dead_lettered is not None or (last is not None and last.how == "rejected"):
            yield Violation("P7", tag, f"{what}: its dead letter is missing", lines)
        elif last is not None:
            yield Violation("P2", tag, f"{what}: its last delivery did not end it", lines)
        elif message.returned is not None or message.seqs[seq]:
            yield Violation("P1", tag, f"{what}: it was confirmed and never delivered", lines)
        else:
            yield Violation("P2", tag, f"{what}: it was stored and never delivered", lines)

    def _redelivery_delay(self, message: Message, track: Track) -> Iterator[Violation]:
        """Check the redelivery delay (P8)."""
        for one, after in zip(track.deliveries, track.deliveries[1:], strict=False):
            due = self._due(one)
            waited = 0 if due is None else self.state.serving_ms(due, after.line.at)
            if waited > self.rules.redelivery_ms:
                what = f"was redelivered only after {waited} ms of host uptime"
                yield Violation("P8", message.put.tag, what, (*one.lines, after.line))

    def _due(self, one: Delivered) -> int | None:
        if one.settling is not None:
            return one.settling.at
        if one.start.until:
            return one.start.until
        return self.state.serves_after(one.host)

    def _letter(self, seq: int, group: str, letter: DeadRow) -> Iterator[Violation]:
        message = self.state.messages.get(self.snapshot.tag(seq))
        if message is None:
            return
        track = self.state.tracks.get((seq, group), Track())
        tag, limit = message.put.tag, self.rules.limit(message)
        lines = (*message.lines, *(line for each in track.deliveries for line in each.lines))
        kills = self.state.host - 1
        numbers = letter.attempts
        if numbers != list(range(1, len(numbers) + 1)):
            yield Violation("P5", tag, f"is dead with attempts {numbers}", lines)
        started = max((each.start.attempt for each in track.deliveries), default=0)
        released = track.last is not None and track.last.how == "released"
        released = released or self.state.settled_by_id(seq, group, "release")
        if len(numbers) < started - released:
            what = f"is dead with attempts {numbers}, but {started} were started"
            yield Violation("P5", tag, what, lines)
        outcomes = {each.how for each in track.deliveries}
        fit = {
            "max_attempts": bool(limit) and len(numbers) >= limit,
            "crashed": kills >= self.rules.max_crashes
            or (bool(limit) and kills > 0 and len(numbers) >= limit),
            "rejected": "rejected" in outcomes or self.state.settled_by_id(seq, group),
            "expired": bool(message.put.ttl_ms),
            "dropped": message.queue in self.rules.drops and bool(message.seqs.get(seq)),
        }
        if not fit.get(letter.reason, False):
            guarantee = "P4" if letter.reason == "corrupt" else "P5"
            what = f"is dead as {letter.reason} after attempts {numbers} of {limit}"
            yield Violation(guarantee, tag, what, lines)

    def _redriven(self) -> Iterator[Violation]:
        """Check that a dead letter and its redriven copy never both exist."""
        # An origin that was itself a copy, and was never delivered, is known only from its copies.
        tags = {
            origin: tag
            for tag, message in self.state.messages.items()
            for origin in message.seqs.values()
        }
        for origin, copies in self.copies.items():
            tag = self.state.tags.get(origin, tags[origin])
            message = self.state.messages.get(tag)
            queue = "" if message is None else message.queue
            groups = self.snapshot.groups.get(queue, {})
            letters = sum((origin, group) in self.snapshot.dead for group in groups)
            if copies + letters > len(groups):
                what = f"(seq {origin}) has {letters} letters and {copies} copies"
                yield Violation("P7", tag, what, () if message is None else tuple(message.lines))
        for made in self.state.calls["redrive"]:
            result = None if made.returned is None else made.returned.record
            for seq in getattr(result, "seqs", ()):
                if seq not in self.state.tags and made.returned is not None:
                    what = f"is lost: it was redriven as seq {seq}"
                    if not self._may_have_left(made.call, seq):
                        yield Violation("P1", 0, what, (made.called, made.returned))

    def _may_have_left(self, call: Call, seq: int) -> bool:
        removed = any(seq in made.call.seqs for made in self.state.calls["cancel"])
        purged = any(made.call.queue == call.queue for made in self.state.calls["purge"])
        return removed or purged or call.queue in self.rules.drops

    def _batches(self) -> Iterator[Violation]:
        """Check that an unconfirmed batch put was atomic."""
        by_call: dict[int, list[Message]] = {}
        for message in self.state.messages.values():
            by_call.setdefault(message.called.number, []).append(message)
        for together in by_call.values():
            sure = [message for message in together if message.put.dedup is None]
            gone = [m for m in sure if not m.seqs and not self._may_be_removed(m)]
            there = [m for m in sure if m.seqs]
            if gone and there and gone[0].returned is None:
                what = f"is missing from a put of {len(together)}, of which others are stored"
                yield Violation("P7", gone[0].put.tag, what, (*gone[0].lines, *there[0].lines))

    def _runs(self) -> Iterator[Violation]:
        """Check that a batch of successful deliveries was settled atomically."""
        runs: dict[tuple[int, str, int], list[tuple[Track, Delivered]]] = {}
        for track in self.state.tracks.values():
            for one in track.deliveries:
                if one.start.slot and one.how == "done":
                    run = (one.host, one.start.slot, one.start.run)
                    runs.setdefault(run, []).append((track, one))
        for found in runs.values():
            again = [self._was_redelivered(track, one) for track, one in found]
            if any(again) and not all(again):
                settled = next(
                    one for (_, one), more in zip(found, again, strict=True) if not more
                )
                redelivered = next(
                    one for (_, one), more in zip(found, again, strict=True) if more
                )
                if not self._may_vanish(settled):
                    what = "was settled, but another message of its batch was redelivered"
                    lines = (*settled.lines, *redelivered.lines)
                    yield Violation("P7", settled.start.tag, what, lines)

    def _was_redelivered(self, track: Track, one: Delivered) -> bool:
        place = (one.start.seq, one.start.group)
        return (
            track.last is not one or place in self.snapshot.dead or self.copies[one.start.seq] > 0
        )

    def _may_vanish(self, one: Delivered) -> bool:
        message = self.state.messages.get(one.start.tag)
        if message is None or message.put.ttl_ms:
            return True
        return self._may_be_removed(message, one.start.seq)
