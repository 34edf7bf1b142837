"""The order in which the tasks of an async job receive the outcomes of their steps and waits.

Each outcome has a *turn*, which is stored with it. A replay delivers the stored outcomes by their
turns, and new outcomes after them, unless it cannot continue without one. A stored turn can be:

* positive: the position in the order;
* 0: the outcome has not been delivered, and takes a turn when it is;
* negative: a replay has skipped it. If the job reaches such outcomes later, they keep the order
  of their absolute values.

An outcome without a turn is delivered at once. A job stores none while only its own task has used
steps and waits.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final

from msgspec.structs import replace

from embedq.storage.read.journal import StepError, StoredOrder, Turn

#: The name of a step or wait, and the number of a step's error or 0.
Key = tuple[str, int]

#: How long a job waits for a task if it cannot tell whether that will continue.
UNREACHED_S: Final = 10.0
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
        self._latest: dict[Key, int] = {}
        #: Whether a step has run again in place of its earlier failure.
        self._has_filled_gap = False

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
        self._save(key, turn)

    def _save(self, key: Key, turn: int) -> None:
        self._latest[key] = turn
        self.unsaved.append((turn, *key))

    def with_latest_turn(self, error: StepError) -> StepError:
        """Return an error that is not stored yet, with any change of its turn."""
        return replace(error, turn=self._latest.get((error.name, error.number), error.turn))

    def add(self, key: Key) -> None:
        """Give a turn to a stored outcome that a task awaits, and that has none yet."""
        self._save(key, self.reserve(key))
        self.offer(key)

    def next(self, is_ready: Callable[[Key], bool]) -> Key | None:
        """Return the outcome to deliver now, or None."""
        while self._replay:
            turn, key = self._replay[0]
            if not (is_ready(key) if self._reached.get(key) else key in self._withdrawn):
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
            self.add(key)
        for key, is_offered in self._queue.items():
            if not (is_offered and is_ready(key)):
                break
            del self._queue[key]
            return key
        return None

    def next_new(self) -> Key | None:
        """Return the oldest new outcome, and move it before the remaining stored ones."""
        key = next(iter(self._queue), None)
        if key is None or not self._queue[key]:
            return None
        del self._queue[key]
        if self._replay:
            self._has_filled_gap |= self._is_at_gap
            if not self._is_at_gap:
                self._replay = deque((turn + 1, each) for turn, each in self._replay)
                for turn, each in self._replay:
                    self._change(each, turn)
            self._replayed += 1
            self._save(key, self._replayed)
        return key

    def has_earlier(self, key: Key) -> bool:
        """Return whether the replay has yet to deliver outcomes that precede a stored one."""
        return bool(self._replay) and self._replay[0][0] < self._stored.get(key, 0)

    @property
    def is_replaying(self) -> bool:
        """Whether the tasks have received only what they received in earlier runs."""
        awaits_resumption = self._is_resumed and self._promoted is None
        return bool(self._replay or self._unreached or awaits_resumption)

    @property
    def has_stored_outcomes(self) -> bool:
        """Whether an earlier run has received outcomes that this one has not."""
        return bool(self._replay)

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
    def _is_at_gap(self) -> bool:
        """Whether the preceding outcome is not stored, as after a retry of a failed step."""
        return bool(self._replay) and self._replay[0][0] > self._replayed + 1

    @property
    def has_new_outcomes(self) -> bool:
        """Whether a step that is not stored has finished."""
        return bool(self._queue)

    @property
    def has_reopened(self) -> bool:
        """Whether a retry or a redrive has changed an outcome, so that the branches can differ."""
        is_undelivered = any(key not in self._ends for key in self._waiting)
        return self._has_filled_gap or (self._is_at_gap and not is_undelivered)

    @property
    def held_names(self) -> set[str]:
        """The steps that only wait until the job cancels them again."""
        return {name for (name, _), is_offered in self._reached.items() if not is_offered}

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
