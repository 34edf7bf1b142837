"""The oracle passes the conformance suite, and the suite detects faulty stores."""

import pytest

from embedq.clock import SystemClock, VirtualClock
from embedq.errors import InvalidOption, StoreClosed, StoreFull
from embedq.storage.ops import Ack, Op, Start
from embedq.storage.store import Store
from tests.conformance.oracle import OracleStore
from tests.conformance.scenario import Scenario, Section, plain
from tests.conformance.store_suite import SECTIONS, StoreSuite


class OracleStores:
    def make_store(self) -> OracleStore:
        return OracleStore()

    def reopen(self, store: Store, *, clean: bool) -> OracleStore:
        assert isinstance(store, OracleStore)
        if clean:
            store.close(clean=True)
        return store.reopen()


class TestOracleStore(StoreSuite):
    @pytest.fixture
    def stores(self) -> OracleStores:
        return OracleStores()


class TestOracleFeatures(Section):
    @pytest.fixture
    def stores(self) -> OracleStores:
        return OracleStores()

    def test_injected_failure_occurs_once_without_effect(self, scenario: Scenario) -> None:
        queue = scenario.queue()
        store = scenario.store
        assert isinstance(store, OracleStore)
        store.fail_next(StoreFull("the disk is full"))
        put = plain(queue, b"x")
        with pytest.raises(StoreFull):
            store.commit([put])
        assert (scenario.seqs(queue), store.last_seq) == ([], 0)
        store.commit([put])
        assert scenario.seqs(queue) == [1]

    def test_injected_failure_can_be_an_interrupt(self, scenario: Scenario) -> None:
        store = scenario.store
        assert isinstance(store, OracleStore)
        store.fail_next(KeyboardInterrupt())
        with pytest.raises(KeyboardInterrupt):
            store.commit([])
        store.settle_interrupted()
        assert scenario.put(scenario.queue()) == [1]

    def test_a_clean_close_saves_exact_counts(self, scenario: Scenario) -> None:
        queue, group, audit = scenario.queue_and_groups()
        seqs = scenario.put(queue, 3)
        scenario.start_and_ack(group, seqs[0])
        scenario.move_to_dead(audit, seqs[0])
        scenario.start_and_ack(group, seqs[1])
        scenario.reopen(clean=True)
        assert scenario.store.clean
        ((found,), members) = scenario.store.catalogue()
        assert (found.stored, found.dead, found.last) == (2, 1, seqs[-1])
        assert {member.id: member.settled for member in members} == {group: 1, audit: 0}

    def test_a_store_that_crashed_is_closed(self, scenario: Scenario) -> None:
        before = scenario.store
        scenario.reopen(clean=False)
        assert not scenario.store.clean
        with pytest.raises(StoreClosed):
            before.commit([])

    def test_a_start_of_a_message_that_is_gone_opens_nothing(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group()
        (seq,) = scenario.put(queue)
        scenario.start_and_ack(group, seq)
        scenario.start(group, seq)
        assert scenario.store.deliveries(seq) == []
        assert scenario.open_deliveries(group) == {}

    def test_results_are_unaffected_by_later_commits(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group()
        seqs = scenario.put(queue, 2)
        scenario.start(group, *seqs)
        found = scenario.store.deliveries(seqs[0]), scenario.store.range(queue, 0, 9)
        queues, groups = scenario.store.catalogue()
        scenario.commit(Ack(group, 9, seqs))
        groups[0].floor = queues[0].stored = 99
        assert (len(found[0]), len(found[1])) == (1, 2)
        assert scenario.store.catalogue()[1][0].floor == 0


def test_the_key_of_a_store_can_be_chosen() -> None:
    assert OracleStore(key=b"k" * 16).reopen().key == b"k" * 16
    assert OracleStore().key != OracleStore().key
    with pytest.raises(InvalidOption, match="15 bytes"):
        OracleStore(key=b"k" * 15)


def test_reopening_keeps_the_clock() -> None:
    clock = VirtualClock()
    assert OracleStore(clock).reopen().clock is clock
    assert isinstance(OracleStore().clock, SystemClock)


def test_sections_have_unique_test_names() -> None:
    # A duplicate would silently override the other test in StoreSuite.
    names = [name for section in SECTIONS for name in vars(section) if name.startswith("test_")]
    assert sorted(names) == sorted(set(names))
    assert set(names) == {name for name in dir(StoreSuite) if name.startswith("test_")}


@pytest.mark.essential
def test_suite_detects_dropped_acks() -> None:
    class LossyStore(OracleStore):
        def commit(self, batch: list[Op]) -> None:
            super().commit([op for op in batch if not isinstance(op, Ack)])

    class Planted(OracleStores):
        def make_store(self) -> OracleStore:
            return LossyStore()

    with pytest.raises(AssertionError):
        StoreSuite().test_ack_deletes_the_message_and_its_deliveries(Scenario(Planted()))


@pytest.mark.essential
def test_suite_detects_dropped_starts() -> None:
    class LossyStore(OracleStore):
        def commit(self, batch: list[Op]) -> None:
            super().commit([op for op in batch if not isinstance(op, Start)])

    class Planted(OracleStores):
        def make_store(self) -> OracleStore:
            return LossyStore()

    with pytest.raises((AssertionError, ValueError)):
        StoreSuite().test_a_first_delivery_is_attempt_1_and_open(Scenario(Planted()))
