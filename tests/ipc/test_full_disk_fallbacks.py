"""Whatever a process omits when it starts on a full disk, it adds once there is space."""

import asyncio
import errno
import os
from contextlib import ExitStack, closing, contextmanager
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from embedq import Broker, StoreFull
from embedq.broker.claims.recalls import SUSPENDED, Recalls
from embedq.broker.dispositions import ACK
from embedq.broker.host import open_engine
from embedq.broker.state import GroupUse
from embedq.ipc.client.engine import RemoteEngine
from embedq.ipc.host.recovery import _claimant_tokens, record_claimant
from embedq.ipc.progress.shared_recalls import open_recalls, share_recalls
from embedq.ipc.progress.table import Progress, ProgressTable, decode_words, read_slots
from embedq.limits import Limits
from embedq.storage.disk import crashlog
from embedq.storage.ops import OpenSession
from embedq.storage.ops.groups import MarkGroup
from embedq.storage.ops.queues import SaveQueueDefaults
from embedq.storage.read.sessions import awaited_sessions
from embedq.storage.sqlite import SqliteStore
from tests.ipc.hosts import Hosts
from tests.polling import wait_until
from tests.processes import TIMEOUT_S
from tests.workers.claim_sizes import make_claim_sizes_deterministic

NO_SPACE = OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


@pytest.fixture(autouse=True)
def frequent_retries(monkeypatch):
    for name in (
        "client.connection.TICK_S",
        "client.engine.TICK_S",
        "client.engine._IDLE_TICK_S",
        "host.late_tables._CHECK_S",
        "host.recovery._SHARE_RETRY_S",
    ):
        monkeypatch.setattr(f"embedq.ipc.{name}", 0.02)


@pytest.fixture
def failing(monkeypatch):
    @contextmanager
    def failing(*target):
        with monkeypatch.context() as patch:
            function = Mock(side_effect=NO_SPACE)
            patch.setattr(*target, function)
            yield function

    return failing


@pytest.fixture
def refused_commits(monkeypatch):
    commit = SqliteStore.commit

    @contextmanager
    def refused_commits(kind):
        def refuse(store, ops):
            if any(isinstance(op, kind) for op in ops):
                store.refused += 1
                raise StoreFull("simulated")
            commit(store, ops)

        with monkeypatch.context() as patch:
            patch.setattr(SqliteStore, "commit", refuse)
            yield

    return refused_commits


@pytest.mark.slow
@pytest.mark.parametrize(
    "target",
    [
        (ProgressTable, "create"),
        ("embedq.ipc.progress.shared_recalls.open_descriptor",),
    ],
    ids=["progress table", "recall counters"],
)
def test_running_consumer_starts_to_prefetch(path, monkeypatch, failing, target):
    make_claim_sizes_deterministic(monkeypatch)
    host, client = Broker(path, role="host"), Broker(path, role="client")
    orders, handled, leased = host.queue("orders", int), [], []

    @client.queue("orders", int).consumer
    def handle(number):
        handled.append(number)
        leased.append(len(host.backend.queues["orders"].groups[0].leases))

    def run_backlog():
        orders.put_many(range(len(handled), len(handled) + 50))
        orders.join(TIMEOUT_S)
        return max(leased) > 1

    with ExitStack() as stack:
        with failing(*target):
            stack.enter_context(host)
            stack.enter_context(client)
            assert not run_backlog()
        wait_until(run_backlog)
        assert not host.backend.store.query(awaited_sessions)
        assert handled == list(range(len(handled)))


@pytest.mark.slow
def test_host_reads_a_table_that_was_unreadable(location, failing):
    def has_slot():
        orders.put(b"")
        with orders.get(TIMEOUT_S) as delivery:
            return delivery.lease.slot >= 0

    with Broker(location, role="host"), ExitStack() as stack:
        with failing("embedq.ipc.host.session_manager.read_slots") as read:
            client = stack.enter_context(Broker(location, role="client"))
        assert read.called
        orders = client.queue("orders")
        wait_until(has_slot)
        assert client.backend.progress_table is not None


@pytest.mark.slow
def test_late_table_records_the_deliveries_that_have_no_slot(path, monkeypatch, failing):
    with closing(Hosts(path)) as hosts, closing(RemoteEngine(path)) as client:
        hosts.open()
        hosts.engine.put_many(hosts.queue, [b""] * 2)
        monkeypatch.setattr("embedq.ipc.host.late_tables.read_words", lambda _: ())
        with failing(ProgressTable, "create"):
            client.open(TIMEOUT_S)
            group = client.group(client.declare("orders", {}))
            leases = client.wait_claim(group, 1, TIMEOUT_S, 3_600)
        wait_until(lambda: client._progress is not None)
        leases += client.wait_claim(group, 1, TIMEOUT_S, 3_600)

        def are_started():
            recorded = decode_words(read_slots(client._progress.path))
            return recorded == {lease.counter: Progress.STARTED for lease in leases}

        assert [lease.slot for lease in leases] == [-1, -1]
        assert are_started()
        hosts.open()
        wait_until(lambda: client.epoch == hosts.engine.store.epoch)
        assert are_started()
        assert not client.settle([(lease, ACK) for lease in leases])


def test_shared_counters_continue_the_private_ones(tmp_path):
    recalls = Recalls()
    recalls.recall(1)
    private = recalls.row(1)
    expected = private.tolist()
    share_recalls(recalls, tmp_path, 1)
    in_client = open_recalls(tmp_path, 1)
    assert in_client.row(1).tolist() == expected
    assert private[SUSPENDED]
    assert private[0] != expected[0]
    recalls.recall(1)
    assert in_client.row(1)[0] == expected[0] + 1


def test_queue_defaults_are_stored_later_unless_they_were_changed(path, refused_commits):
    limits = Limits(max_crashes=7, lease_default_s=5)
    with refused_commits(SaveQueueDefaults):
        engine = open_engine(path, limits=limits, maintenance=False)
        engine.maintenance.run_once()
    with engine:
        engine.admin.set_queue_defaults({"max_crashes": 9})
        engine.maintenance.run_once()
        policy = engine.queue_defaults.policy
        assert (policy.max_crashes, policy.lease_ms) == (9, 5_000)


def test_use_of_a_group_is_stored_later(path, refused_commits):
    with open_engine(path, maintenance=False) as engine:
        queue = engine.queue("orders")
        engine.admin.declare_group("orders", "audit", "auto")
        with refused_commits(MarkGroup):
            engine.group(queue, "audit")
        engine.maintenance.run_once()
    with open_engine(path, maintenance=False) as engine:
        assert [each.use for each in engine.queue("orders").groups] == [GroupUse.CONSUMED]


def test_claims_of_a_listener_are_recorded_later(path, refused_commits):
    with open_engine(path, maintenance=False) as engine:
        session = SimpleNamespace(id=1, claimants=set())
        tokens = _claimant_tokens(engine.store.epoch, session.id, 1)
        with refused_commits(OpenSession):
            asyncio.run(record_claimant(engine, session, 1, for_listener=True))
        assert not engine.store.find_sessions(tokens)
        engine.maintenance.run_once()
        assert list(engine.store.find_sessions(tokens)) == tokens[:1]


def test_crash_log_is_created_later(path, monkeypatch, failing):
    monkeypatch.setattr(crashlog, "faulthandler", Mock(is_enabled=lambda: False))
    with open_engine(path, maintenance=False) as engine:
        with failing(crashlog, "open_descriptor"):
            engine.record_crashes()
            engine.maintenance.run_once()
        assert not engine.store.files.crash_log_path.exists()
        engine.maintenance.run_once()
        assert engine.store.files.crash_log_path.exists()
