"""A naive reference model of the delivery rules, to compare the engine with."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field


@dataclass
class Message:
    """A stored message. Times are in ms; `due` is only set if it was in the future at the put."""

    seq: int
    body: bytes
    priority: int = 0
    due: int | None = None
    expires: int | None = None
    key: str | None = None
    max_attempts: int | None = None


@dataclass
class Status:
    """The state of a message in one group. `token` identifies its current delivery.

    `suspect`: it waits after a crash. `suspect_leased`: it is the one suspect being retried.
    `isolated`: that retry is its last and runs alone. `last_attempt_crashed`: the next host will
    treat it as a suspect.
    """

    attempt: int = 0
    crashes: int = 0
    retry: int | None = None
    place: int | None = None
    token: object = None
    deadline: float = 0.0
    settled_at: int | None = None
    suspect: bool = False
    suspect_leased: bool = False
    isolated: bool = False
    last_attempt_crashed: bool = False
    crashed_epochs: set[int] = field(default_factory=set)


@dataclass(eq=False)
class Group:
    """A consumer group that receives the messages above `floor`."""

    name: str
    floor: int
    statuses: dict[int, Status] = field(default_factory=dict)
    #: Waiting messages were deleted. The engine only notices when a claim reaches them.
    holes: bool = False

    def of(self, seq: int) -> Status:
        return self.statuses.setdefault(seq, Status())

    def has_settled(self, seq: int) -> bool:
        return seq <= self.floor or self.of(seq).settled_at is not None


class Queue:
    """A queue and its groups. The caller supplies the time."""

    def __init__(
        self, *, max_attempts: int = 3, max_crashes: int = 2, retain: int | None = None
    ) -> None:
        self.max_attempts = max_attempts
        self.max_crashes = max_crashes
        self.retain = retain
        self.messages: dict[int, Message] = {}
        self.groups: dict[str, Group] = {}
        self.dedup: dict[str, tuple[int, int]] = {}
        #: (seq, group name) -> (reason, attempts started)
        self.dead: dict[tuple[int, str], tuple[str, int]] = {}
        self.paused = False

    # Putting

    def known(self, dedup_key: str, now: int) -> int | None:
        """Return the earlier message of a dedup key whose window is open."""
        seq, until = self.dedup.get(dedup_key, (0, 0))
        return seq if until > now else None

    def add_group(self, name: str, start: str, last_seq: int) -> None:
        new = Group(name, last_seq if start == "end" else 0)
        if start == "auto" and self.groups:
            for seq in self.messages:
                if all(group.has_settled(seq) for group in self.groups.values()):
                    new.of(seq).settled_at = 0
        self.groups[name] = new

    # Claiming

    def exhausted(self, message: Message, status: Status) -> bool:
        limit = self.max_attempts if message.max_attempts is None else message.max_attempts
        crashed = self.max_crashes and status.crashes >= self.max_crashes
        return bool(crashed or (limit and status.attempt >= limit))

    def ready(self, group: Group, now: int) -> list[Message]:
        """Return the ready messages in delivery order, excluding suspects."""
        found = [
            message
            for message in self.messages.values()
            if self._is_deliverable(group, message, now) and not group.of(message.seq).suspect
        ]
        return sorted(
            found,
            key=lambda m: (-m.priority, m.seq if (at := group.of(m.seq).place) is None else at),
        )

    def suspects(self, group: Group, now: int) -> list[int]:
        """Return the suspects that may be delivered now."""
        if any(status.suspect_leased for status in group.statuses.values()):
            return []
        return sorted(
            message.seq
            for message in self.messages.values()
            if self._is_deliverable(group, message, now) and group.of(message.seq).suspect
        )

    def is_final_attempt(self, group: Group, seq: int) -> bool:
        """Return whether exactly one more crash would dead-letter the message."""
        message, status = self.messages[seq], group.of(seq)
        limit = self.max_attempts if message.max_attempts is None else message.max_attempts
        left = [2]
        if self.max_crashes:
            left.append(self.max_crashes - status.crashes)
        if limit:
            left.append(limit - status.attempt)
        return min(left) == 1

    def entry_count(self, group: Group) -> int:
        """Count the waiting messages that need an index entry."""
        return sum(
            message.due is not None
            or message.key is not None
            or status.attempt > 0
            or status.retry is not None
            or status.place is not None
            for message in self.messages.values()
            if not group.has_settled(message.seq)
            and (status := group.of(message.seq)).token is None
        )

    def _is_deliverable(self, group: Group, message: Message, now: int) -> bool:
        if group.has_settled(message.seq):
            return False
        status = group.of(message.seq)
        due = message.due if status.retry is None else status.retry
        if status.token is not None or (due is not None and due > now):
            return False
        return message.key is None or message.seq == min(
            other.seq
            for other in self.messages.values()
            if other.key == message.key and not group.has_settled(other.seq)
        )

    def start(self, group: Group, seq: int, now: int, deadline: float) -> bool:
        """Deliver or dead-letter a message; return whether it was delivered."""
        message, status = self.messages[seq], group.of(seq)
        if self.exhausted(message, status):
            reason = "crashed" if status.crashes else "max_attempts"
            self.dead_letter(group, seq, reason, now)
            return False
        status.isolated = status.suspect and self.is_final_attempt(group, seq)
        status.attempt += 1
        status.retry = 0  # the message's own due time no longer applies
        status.place = None
        status.token = object()
        status.deadline = deadline
        status.suspect_leased, status.suspect = status.suspect, False
        status.last_attempt_crashed = False
        if message.expires is not None and message.expires <= now:
            self.dead_letter(group, seq, "expired", now)
            return False
        return True

    # Settling

    def settle(self, group: Group, seq: int, now: int) -> None:
        status = group.of(seq)
        status.token, status.settled_at = None, now
        status.suspect_leased = status.suspect = False
        if self.retain is None:
            self.drop_if_settled(seq)

    def drop_if_settled(self, seq: int) -> None:
        if self.groups and all(group.has_settled(seq) for group in self.groups.values()):
            self.remove(seq)

    def remove(self, seq: int) -> None:
        del self.messages[seq]
        for group in self.groups.values():
            group.statuses.pop(seq, None)

    def dead_letter(self, group: Group, seq: int, reason: str, now: int) -> None:
        self.dead[seq, group.name] = (reason, group.of(seq).attempt)
        self.settle(group, seq, now)

    def fail(self, group: Group, seq: int, now: int, delay: int) -> None:
        status = group.of(seq)
        message = self.messages[seq]
        limit = self.max_attempts if message.max_attempts is None else message.max_attempts
        if limit and status.attempt >= limit:
            self.dead_letter(group, seq, "max_attempts", now)
            return
        status.token = None
        status.suspect_leased = False
        status.retry = now + delay

    def release(self, group: Group, seq: int) -> None:
        status = group.of(seq)
        status.token = None
        status.attempt -= 1
        status.suspect, status.suspect_leased = status.suspect_leased, False
        status.last_attempt_crashed = status.suspect

    def to_tail(self, group: Group, seq: int, now: int, place: int, *, counts: bool) -> bool:
        """Requeue a message at the tail; return whether it moved to `place`."""
        status = group.of(seq)
        moves = self.messages[seq].key is None and (counts or not status.suspect_leased)
        if counts:
            self.fail(group, seq, now, 0)
            moves = moves and not group.has_settled(seq)
        else:
            self.release(group, seq)
        if moves and seq in self.messages:
            status.place = place
            return True
        return False

    def delete_waiting(self, seq: int) -> None:
        for group in self.groups.values():
            group.holes = True
        self.remove(seq)

    def cancel(self, seqs: list[int]) -> list[int]:
        removed = []
        for seq in dict.fromkeys(seqs):
            leased = any(group.of(seq).token is not None for group in self.groups.values())
            settled = [group.has_settled(seq) for group in self.groups.values()]
            is_history = self.retain is not None and bool(settled) and all(settled)
            if seq in self.messages and not leased and not is_history:
                self.delete_waiting(seq)
                removed.append(seq)
        return removed

    # Maintenance

    def expire_leases(self, now: int, monotonic: float) -> int:
        ended = 0
        for group in self.groups.values():
            for seq, status in list(group.statuses.items()):
                if status.token is not None and status.deadline <= monotonic:
                    self.fail(group, seq, now, 0)
                    ended += 1
        return ended

    def expire(self, now: int) -> None:
        for seq, message in list(self.messages.items()):
            if message.expires is None or message.expires > now:
                continue
            if not self.groups:
                self.dead[seq, ""] = ("expired", 0)
                self.delete_waiting(seq)
                continue
            for group in self.groups.values():
                if seq not in self.messages:
                    break  # every group has settled it
                if not group.has_settled(seq) and group.of(seq).token is None:
                    group.holes = True
                    self.dead_letter(group, seq, "expired", now)

    def retire(self, now: int) -> None:
        """Remove the messages that all groups settled more than `retain` ms ago."""
        if self.retain is None or not self.groups:
            return
        for seq in list(self.messages):
            groups = self.groups.values()
            if all(group.has_settled(seq) for group in groups):
                times = [group.of(seq).settled_at or 0 for group in groups]
                if max(times) and max(times) < now - self.retain:
                    self.remove(seq)

    # Restarts

    def closed_clean(self) -> None:
        """Release all deliveries without counting an attempt."""
        for group in self.groups.values():
            for seq, status in group.statuses.items():
                if status.token is not None:
                    self.release(group, seq)
        self._reopened()

    def crashed(self, epoch: int) -> None:
        """Count every open delivery as a crashed attempt."""
        for group in self.groups.values():
            for status in group.statuses.values():
                if status.token is not None:
                    status.token, status.retry = None, 0
                    status.crashes += 1
                    status.crashed_epochs.add(epoch)
                    status.last_attempt_crashed, status.suspect_leased = True, False
        self._reopened()

    def _reopened(self) -> None:
        for group in self.groups.values():
            group.holes = False
            for status in group.statuses.values():
                status.suspect = status.last_attempt_crashed


@dataclass
class ClaimCheck:
    """Checks a claim for `limit` messages that returned the seqs `got`.

    With more than `entry_limit` index entries, the engine holds only some of them in memory, so
    the order is checked less strictly.
    """

    model: Queue
    model_group: Group
    got: list[int]
    limit: int
    is_dead: Callable[[int], bool]
    entry_limit: int
    queues: list[Queue]

    def run(self, now: int, deadline: float) -> None:
        """Perform the same claim in the model and assert that the results match.

        Dead-lettered messages count toward the limit, so a claim may take several passes.
        """
        delivered: list[int] = []
        while not self.model.paused and not delivered:
            taken = self._taken(now)
            if not taken:
                break
            delivered = [
                seq for seq in taken if self.model.start(self.model_group, seq, now, deadline)
            ]
        assert self.got == delivered, f"claimed {self.got} instead of {delivered}"

    def _taken(self, now: int) -> list[int]:
        """Return the seqs that the engine took in this pass."""
        ready = [message.seq for message in self.model.ready(self.model_group, now)]
        loose = self.model_group.holes
        if self.model.entry_count(self.model_group) >= self.entry_limit:
            loose = True
            ready.sort(key=self._place)
        out = [status for status in self.model_group.statuses.values() if status.token is not None]
        if any(status.isolated for status in out):
            return []
        suspects = self.model.suspects(self.model_group, now)
        last = [seq for seq in suspects if self.model.is_final_attempt(self.model_group, seq)]
        if last and out and not self.got:
            return []  # the suspect waits for the other leases to end
        dead = any(seq not in self.got and self._was_taken(seq) for seq in suspects)
        if self.got and self.got[0] in last and not dead:
            assert not out, f"the final attempt of {self.got[0]} is not isolated"
            return self.got[:1]
        first = self._suspect_tried(suspects, ready[: self.limit])
        delayed = set(filter(self._shares_last_chance, suspects))
        assert delayed.isdisjoint(self.got), f"one of {self.got} shares a last chance"
        if suspects and not first and not delayed:
            assert loose or len(ready) >= self.limit, f"one of {suspects} should come first"
        taken = [*first, *ready][: self.limit]
        for number, seq in enumerate(taken):
            if not self._was_taken(seq):
                assert loose, f"claimed {self.got}, not {seq}, the next of {taken}"
                return taken[:number]
        return taken

    def _shares_last_chance(self, seq: int) -> bool:
        """Return whether a suspect must wait for one of the same crash in any group."""
        epochs = self.model_group.of(seq).crashed_epochs
        is_final = self.model.is_final_attempt(self.model_group, seq)
        return any(
            other.suspect_leased and (is_final or other.isolated) and epochs & other.crashed_epochs
            for queue in self.queues
            for group in queue.groups.values()
            for other in group.statuses.values()
        )

    def _suspect_tried(self, suspects: list[int], ready: list[int]) -> list[int]:
        """Return the suspect taken in this pass, if any.

        The pass that delivers a message is the last, so dead-lettered suspects came before it.
        """
        dead = [seq for seq in suspects if seq not in self.got and self._was_taken(seq)]
        if dead:
            return dead[:1]
        full_without = len(ready) == self.limit and not set(ready) & set(self.got)
        if full_without and self._was_taken(ready[-1]):
            return []
        return [seq for seq in suspects if seq in self.got][:1]

    def _place(self, seq: int) -> int:
        """Sort key: dead-lettered messages, then claimed ones in claim order, then the rest."""
        if seq in self.got:
            return self.got.index(seq)
        return -1 if self._was_taken(seq) else len(self.got)

    def _was_taken(self, seq: int) -> bool:
        return seq in self.got or self.is_dead(seq)
