"""The SQLite and PostgreSQL stores match the oracle under random sequences of operations."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from contextlib import ExitStack, nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Self

import pytest
from hypothesis import HealthCheck, Phase, settings
from hypothesis.stateful import run_state_machine_as_test

from embedq.limits import LIMITS
from embedq.storage.ops import Op, Release, Start
from embedq.storage.postgres.store import open_postgres_store
from embedq.storage.rows import DeliveryRow, GroupRow
from embedq.storage.sqlite import open_store
from embedq.storage.store import Store
from tests.conformance.job_machine import JobStoresAgree
from tests.conformance.machine import StoresAgree
from tests.conformance.oracle import OracleStore, State
from tests.conformance.scenario import Stores

pytestmark = pytest.mark.slow

# A small ballast keeps opening fast.
SMALL = replace(LIMITS, ballast_bytes=4096, disk_watermark_bytes=0)

SETTINGS = settings(
    max_examples=200 if os.environ.get("EMBEDQ_TEST_LONG") else 30,
    stateful_step_count=40,
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
)


# Skip shrinking, because any failure is enough.
SEARCH = (Phase.generate,)


class OracleStores:
    def __init__(self, make: Callable[[], OracleStore] = OracleStore) -> None:
        self._make = make

    def make_store(self) -> OracleStore:
        return self._make()

    def reopen(self, store: Store, *, clean: bool) -> OracleStore:
        assert isinstance(store, OracleStore)
        store.close(clean=clean)
        return store.reopen()


class SqlStores:
    """Creates stores in the database at a path or URL."""

    def __init__(self, location: Path | str) -> None:
        self._location = location

    def make_store(self) -> Store:
        opener = open_store if isinstance(self._location, Path) else open_postgres_store
        return opener(self._location, durability="normal", limits=SMALL)

    def reopen(self, store: Store, *, clean: bool) -> Store:
        store.close(clean=clean)
        return self.make_store()


def machine(
    left: Callable[[], Stores], right: Callable[[], Stores], rules: type[StoresAgree] = StoresAgree
) -> type[StoresAgree]:
    class Machine(rules):
        def __init__(self) -> None:
            super().__init__(left(), right())

    return Machine


@pytest.mark.parametrize("rules", [StoresAgree, JobStoresAgree])
@pytest.mark.essential(cases=1, windows=False)
def test_store_matches_the_oracle(storage, rules: type[StoresAgree]) -> None:
    with ExitStack() as example:

        def stores() -> SqlStores:
            example.close()
            return SqlStores(example.enter_context(storage.database()))

        compared = machine(OracleStores, stores, rules)
        run_state_machine_as_test(compared, settings=storage.runs(SETTINGS))


@pytest.mark.parametrize(
    "target",
    [
        None,
        "jobs.SaveResults.execute",
        "jobs.SaveStep.execute",
        "schedules.SaveSchedule.execute",
        "limits.RecordUsage.execute",
        "limits.SaveQuota.execute",
        "limits.EndHold.execute",
        "dead_letters.record_redrive",
        "messages.job_queries.unique_holder",
        "queues.delete_group",
        "queues.delete_jobs_of_queue",
    ],
)
@pytest.mark.essential(windows=False)
def test_machine_detects_a_disabled_job_operation(path, monkeypatch, target) -> None:
    if target:
        monkeypatch.setattr(f"embedq.storage.ops.{target}", lambda *_, **__: None)
    run = JobStoresAgree(OracleStores(), SqlStores(path))
    steps = (
        run.begin,
        lambda: run.enqueue(0, ["u"]),
        lambda: run.enqueue(0, ["u"]),
        lambda: run.limit_group(0, "[{}]", "a", 1),
        lambda: run.save_quota("a", "b", None, '{"rate":"1/s"}'),
        lambda: run.hold_quota("a", "b", 1),
        lambda: run.hold_quota("b", "a", 1),
        lambda: run.change_schedule(0, "a", "tick"),
        lambda: run.fail_and_redrive(0, 0, "a"),
        lambda: run.succeed(0, [0]),
        lambda: run.delete_queue(0),
    )
    with pytest.raises(AssertionError) if target else nullcontext(), ExitStack() as stack:
        stack.callback(run.teardown)
        for step in steps:
            step()
            run.flush()
            run.results_match()


class OvercountsAttempts(OracleStore):
    """Numbers each retry one too high."""

    def commit(self, batch: Sequence[Op]) -> None:
        super().commit([self._mutated(op) if isinstance(op, Start) else op for op in batch])

    @staticmethod
    def _mutated(op: Start) -> Start:
        again = [again._replace(attempt=again.attempt + (again.attempt > 1)) for again in op.again]
        return Start(op.group, op.started, op.session, op.counter, op.fresh, again)


class OneGroupState(State):
    """Ignores the settlements of all but the first group."""

    def is_settled(self, group: GroupRow, seq: int) -> bool:
        if group.id == min(other.id for other in self.groups_of(group.queue)):
            return super().is_settled(group, seq)
        return seq <= group.floor


class KeepsRetryTimeState(State):
    """Does not clear the retry time of an attempt when the next one starts."""

    def put_row(self, new: DeliveryRow) -> None:
        for old in self.rows_of(new.group, new.seq):
            if old.attempt == new.attempt and old.due is not None and new.due is None:
                return
        super().put_row(new)


class FloorlessState(State):
    """Ignores the floor."""

    def is_settled(self, group: GroupRow, seq: int) -> bool:
        return super().is_settled(replace(group, floor=0), seq)


class ReleasesEverything(OracleStore):
    """Also releases closed deliveries."""

    def commit(self, batch: Sequence[Op]) -> None:
        super().commit(batch)
        draft = self._state.copy()
        for op in batch:
            if not isinstance(op, Release):
                continue
            for seq, attempt in op.deliveries:
                rows = draft.deliveries.get(seq, ())
                kept = [r for r in rows if (r.group, r.attempt) != (op.group, attempt)]
                draft.set_rows(seq, kept)
        self._state = draft


class ForgetsSeqs(OracleStore):
    """Reuses the seqs of deleted messages after reopening."""

    def reopen(self) -> Self:
        store = super().reopen()
        store._state.last_seq = store.last_seq = max(store._state.messages, default=0)
        return store


def with_state(kind: type[State]) -> Callable[[], OracleStore]:
    class Mutant(OracleStore):
        def _begin(self, state: State) -> None:
            super()._begin(kind(**{name: getattr(state, name) for name in State.__slots__}))

    return Mutant


MUTANTS: dict[str, Callable[[], OracleStore]] = {
    "an attempt too many": OvercountsAttempts,
    "the second group ignored": with_state(OneGroupState),
    "the retry time kept": with_state(KeepsRetryTimeState),
    "the floor ignored": with_state(FloorlessState),
    "a closed delivery released": ReleasesEverything,
    "a seq used twice": ForgetsSeqs,
}


@pytest.mark.parametrize("mutant", MUTANTS)
@pytest.mark.essential(windows=False)
def test_state_machine_detects_a_mutant(mutant: str) -> None:
    compared = machine(OracleStores, lambda: OracleStores(MUTANTS[mutant]))
    search = settings(
        SETTINGS, max_examples=1_000, database=None, derandomize=True, phases=SEARCH
    )  # stops at the first failure
    with pytest.raises(AssertionError):
        run_state_machine_as_test(compared, settings=search)


def test_state_machine_accepts_identical_stores() -> None:
    compared = machine(OracleStores, OracleStores)
    run_state_machine_as_test(compared, settings=settings(SETTINGS, max_examples=5))
