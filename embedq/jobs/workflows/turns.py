"""The order in which the tasks of an async job receive the outcomes of their steps and waits.

Each outcome has a *turn*, which is stored with it. A replay delivers the stored outcomes by their
turns, and new outcomes after them. A stored turn can be:

* positive: the position in the order;
* 0: the outcome has not been delivered, and takes a turn when it is;
* negative: a replay has skipped it. If the job reaches such outcomes later, they keep the order
  of their absolute values.

An outcome without a turn is delivered at once. A job stores none while only its own task has used
steps and waits.
"""

from __future__ import annotations

from collections import deque
from typing import Final

from embedq.storage.read.journal import StoredOrder, Turn

#: The name of a step or wait, and the number of a step's error or 0.
Key = tuple[str, int]

#: How long a replay waits for a task that awaits something else before its next stored entry.
UNREACHED_S: Final = 5.0
_SKIPPED, _UNDELIVERED = 0, 1


class Turns:
    """Decides which outcome is delivered next. It performs no I/O."""

    def __init__(self, stored: StoredOrder) -> None:
        self._stored = {(name, number): turn for turn, name, number in stored.turns}
        self._replay = deque(sorted((t, key) for key, t in self._stored.items() if t > 0))
        self._last = max(map(abs, self._stored.values()), default=0)
        self._replayed = 0
        self._ends = {(wait.name, 0): index for index, wait in enumerate(stored.ended)}
        #: The waits that the job awaited when it was suspended, and has not reached yet.
        self._unreached = {
            wait.name
            for wait in (*stored.ended, *stored.other_waits)
            if wait.turn == 0 and not (wait.abandoned or wait.is_backoff)
            if wait.state not in {"repeat", "cancelled"}
        }
        #: Whether one of those has ended, so that the run continues after the last suspension.
        self._is_resumed = any(wait.name in self._unreached for wait in stored.ended)
        #: The stored outcomes that tasks have reached, and whether each one can be delivered.
        self._reached: dict[Key, bool] = {}
        self._withdrawn: set[Key] = set()
        #: The outcomes that need a turn, with their ranks.
        self._waiting: dict[Key, tuple[int, int]] = {}
        #: The outcomes with a new turn, in order, and whether each one can be delivered.
        self._queue: dict[Key, bool] = {}
        self._promoted: Key | None = None
        #: The changes to the stored turns, oldest first.
        self.unsaved: list[Turn] = []

    def is_ordered(self, key: Key) -> bool:
        """Return whether a stored outcome must wait for its turn."""
        return key in self._stored

    def assign(self, key: Key) -> int:
        """Return the turn of an outcome that the job has already received."""
        self._change(key, turn := self._take())
        return turn

    def _take(self) -> int:
        self._last += 1
        return self._last

    def reserve(self, key: Key) -> int:
        """Return the turn of a new outcome. Later ones wait until it is offered or withdrawn.

        A step that a redrive repeats keeps its stored turn. If it fails, that turn is a gap.
        """
        result = (key[0], 0)
        if (stored := (self._stored.get(result, 0), result)) in self._replay:
            if key == result:
                return stored[0]
            self._replay.remove(stored)
        self._queue[key] = False
        return self._take()

    def reach_wait(self, name: str) -> None:
        """Record that a task awaits a wait."""
        self._unreached.discard(name)

    def note_end(self, name: str) -> None:
        """Record that a wait has ended during the run, after all others so far."""
        self._stored[name, 0] = 0
        self._ends.setdefault((name, 0), len(self._ends))

    def hold(self, key: Key) -> None:
        """Delay the outcomes after a stored one until it is withdrawn."""
        self._reached[key] = False

    def offer(self, key: Key) -> None:
        """Record that a task awaits an outcome which exists."""
        turn = self._stored.get(key, 0)
        if key in self._queue:
            self._queue[key] = True
        elif turn > self._replayed:
            self._withdrawn.discard(key)
            self._reached[key] = True
        elif turn:
            self._waiting[key] = (_SKIPPED, abs(turn))
        else:
            self._waiting[key] = (_UNDELIVERED, self._ends.get(key, len(self._ends)))

    def withdraw(self, key: Key, *, is_wait: bool = False) -> None:
        """Record that the job has cancelled the task which awaited an outcome."""
        self._waiting.pop(key, None)
        if self._queue.pop(key, None) is not None:
            self._change(key, 0)
        # A wait has a turn only if it was delivered, so the job will await it again.
        elif self._reached.pop(key, None) is not None and not is_wait:
            self._withdrawn.add(key)

    def _change(self, key: Key, turn: int) -> None:
        self._stored[key] = turn
        self.unsaved.append((turn, *key))

    def next(self) -> Key | None:
        """Return the outcome to deliver now, or None."""
        while self._replay:
            turn, key = self._replay[0]
            if not (self._reached.get(key) or key in self._withdrawn):
                return None
            self._replay.popleft()
            self._replayed = turn
            if self._reached.pop(key, False):
                return key
        if self._unreached:
            return None
        # The task that gets one of these can reach another that precedes the rest.
        if self._waiting and self._promoted not in self._queue:
            self._promoted = key = min(self._waiting, key=self._waiting.__getitem__)
            del self._waiting[key]
            self._queue[key] = True
            self.unsaved.append((self._take(), *key))
        for key, is_offered in self._queue.items():
            if is_offered:
                del self._queue[key]
            return key if is_offered else None
        return None

    @property
    def is_replaying(self) -> bool:
        """Whether the tasks have received only what they received in earlier runs."""
        awaits_resumption = self._is_resumed and self._promoted is None
        return bool(self._replay or self._unreached or awaits_resumption)

    @property
    def is_blocked(self) -> bool:
        """Whether the replay cannot continue until a task reaches a stored entry."""
        if self._replay:
            return self._replay[0][1] not in self._reached
        return bool(self._unreached)

    @property
    def next_name(self) -> str:
        """The name of the entry that a blocked replay waits for."""
        return self._replay[0][1][0] if self._replay else min(self._unreached)

    @property
    def is_at_gap(self) -> bool:
        """Whether the preceding outcome is not stored, as after a retry of a failed step."""
        return bool(self._replay) and self._replay[0][0] > self._replayed + 1

    @property
    def has_new_outcomes(self) -> bool:
        """Whether an outcome waits for the end of the replay."""
        return bool(self._waiting or self._queue)

    def skip(self) -> list[str]:
        """Continue without the unreached entries. Return the waits that this abandons."""
        while self._replay and self._replay[0][1] not in self._reached:
            turn, key = self._replay.popleft()
            self._change(key, -turn)
            self._replayed = turn
        if self._replay:
            return []
        abandoned, self._unreached = sorted(self._unreached), set()
        return abandoned
