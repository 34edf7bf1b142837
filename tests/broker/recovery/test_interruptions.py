"""The attempts that a crashed host left open are recorded without a consumer."""

import io
import logging
from contextlib import closing

import pytest

from embedq import Broker, QueuePolicy
from embedq.access.status_reader import StatusReader
from embedq.broker.claims.refill import refill_index
from embedq.broker.core import ExclusiveOpsTask
from embedq.broker.dispositions import Nack
from embedq.broker.host import open_engine
from embedq.broker.recovery import interruptions
from embedq.envelope.lifecycle import Outcome
from embedq.ipc.host.progress_recovery import recover_progress
from embedq.ipc.progress.table import Progress
from embedq.ipc.progress.tracker import HostTracker
from embedq.ipc.runtime_dir import previous_sessions
from embedq.message import draft
from embedq.storage.ops import OpenSession
from embedq.storage.read.open_deliveries import unreported_attempts
from tests.ipc.hosts import Client, Hosts, put
from tests.polling import wait_until


class Host:
    """Successive hosts of one database."""

    def __init__(self, path):
        self.path = path
        self.open()

    def open(self):
        survivors = previous_sessions(self.path)
        self.engine = open_engine(self.path, maintenance=False, survivors=survivors)
        recover_progress(self.engine, lambda text: text.replace("process", "***"))
        self.events = []
        self.engine.events.on("*", self.events.append)
        self.group = self.engine.group(self.engine.queue("q"))

    def die(self):
        self.engine.events.close()
        self.engine.writer.close()
        self.engine.store.close(clean=False)

    def restart(self):
        self.die()
        self.open()

    def put(self, count=1, body=b"x", **options):
        receipts = self.engine.put_drafts(self.group.queue, [draft(body, **options)] * count)
        return [each.seq for each in receipts]

    def claim(self, limit=9, **options):
        return [(e.seq, e.attempt) for e in self.engine.claim(self.group, limit, **options)]

    def outcomes(self, seq):
        return [row.outcome for row in self.engine.store.deliveries(seq)]

    def dead(self):
        return [row.reason for row in self.engine.store.dead(self.group.queue.id, 0, 9)]

    def names(self):
        self.engine.events.flush()
        return [event.name for event in self.events]


@pytest.fixture
def host(tmp_path):
    host = Host(tmp_path / "q.db")
    yield host
    host.engine.close()


@pytest.mark.parametrize("options", [{}, {"priority": 5}, {"ordering_key": "k"}], ids=str)
@pytest.mark.parametrize("listener", [False, True])
def test_attempt_is_closed_at_opening_and_retried_first(host, options, listener):
    first, second = host.put(2, **options)
    host.claim(1, session=host.engine.listener_session if listener else None)
    host.restart()
    (row,) = host.engine.store.deliveries(first)
    assert row.outcome == (Outcome.TIMED_OUT if listener else Outcome.CRASHED)
    assert b"(*** " in row.error
    (lease,) = host.engine.claim(host.group, 1)
    assert (lease.seq, lease.attempt, lease.is_suspect) == (first, 2, not listener)
    assert host.claim() == ([] if "ordering_key" in options else [(second, 1)])
    expected = ["lease_expired"] if listener else ["crashed_delivery", "suspect"]
    assert host.names() == expected


@pytest.mark.parametrize(
    ("queue", "consumer", "job", "message", "is_last"),
    [
        (1, None, None, None, True),
        (2, None, None, None, False),
        (1, 2, None, None, False),
        (1, 0, None, None, False),
        (2, 1, None, None, True),
        (1, 1, 2, None, False),
        (2, 2, 1, None, True),
        (1, 1, 1, 2, False),
        (2, 2, 2, 1, True),
    ],
)
def test_last_attempt_is_dead_lettered_by_the_next_claim(
    host, queue, consumer, job, message, is_last
):
    host.engine.queue("q", QueuePolicy(max_attempts=queue))
    host.engine.admin.job_register("q")
    host.engine.set_max_attempts(host.group, 1)  # the limit of the previous deployment
    first, following = host.put(2, b'{"job":"j"}', ordering_key="k", max_attempts=message)
    host.claim()
    host.restart()
    host.engine.maintenance.run_once()
    assert (host.outcomes(first), host.dead(), host.names()) == ([Outcome.CRASHED], [], [])
    host.engine.set_max_attempts(host.group, consumer, None if job is None else {"j": job})
    assert host.claim() == [(following, 1) if is_last else (first, 2)]
    assert host.dead() == ["crashed"] * is_last
    assert host.names() == ["crashed_delivery", "suspect"] + ["dead"] * is_last


@pytest.mark.parametrize(("listener", "reason"), [(False, "crashed"), (True, "max_attempts")])
def test_dead_event_reaches_the_consumer_after_a_command_opened_the_file(host, listener, reason):
    host.put(max_attempts=1)
    host.claim(session=host.engine.listener_session if listener else None)
    host.restart()
    host.engine.close()
    assert [event.name for event in host.events] == ["stopped"]
    host.open()
    expected = ["lease_expired"] if listener else ["crashed_delivery", "suspect"]
    assert (host.claim(), host.names()) == ([], [*expected, "dead"])
    assert host.events[-1].fields["reason"] == reason
    assert ": the host (*** " in host.events[-1].fields["detail"]


@pytest.fixture
def stored_host(location):
    host = Host(location)
    yield host
    host.engine.close()


def unreported(host):
    return host.engine.store.query(unreported_attempts)


@pytest.mark.parametrize("between", [(), ("close",), ("die",), ("close", "die", "close")], ids=str)
def test_events_wait_for_the_first_consumer_of_any_later_host(stored_host, between, caplog):
    host = stored_host
    (seq,) = host.put()
    host.claim()
    host.restart()
    for end in between:
        host.engine.maintenance.run_once()
        host.engine.close() if end == "close" else host.die()
        assert {event.name for event in host.events} <= {"stopped"}
        host.open()
    (lease,) = host.engine.claim(host.group, 1)
    assert host.names() == ["crashed_delivery", "suspect"]
    fields = host.events[0].fields
    assert (fields["seq"], fields["attempt"], fields["crashes"]) == (seq, 1, 1)
    assert "the host" in fields["cause"]
    assert caplog.text.count("when its process died") == 1
    host.engine.close()  # releases the lease
    host.open()
    assert (unreported(host), host.claim(), host.names()) == ([], [(seq, lease.attempt)], [])


@pytest.mark.parametrize(("limit", "is_retried"), [(2, True), (1, False)])
def test_log_announces_a_retry_only_if_attempts_remain(host, monkeypatch, limit, is_retried):
    output = io.StringIO()  # `caplog` receives the events instead of this record
    monkeypatch.setattr(logging.getLogger("embedq"), "handlers", [logging.StreamHandler(output)])
    host.put(max_attempts=limit)
    host.claim()
    host.restart()
    assert bool(host.claim()) is is_retried
    assert host.engine.events.flush()
    assert ("retrying" in output.getvalue()) is is_retried


def test_crash_in_the_next_attempt_does_not_repeat_the_events(stored_host):
    host = stored_host
    host.put()
    host.claim()
    for attempt in (1, 2):
        host.restart()
        host.claim()
        assert host.names() == ["crashed_delivery", "suspect"]
        assert host.events[0].fields["attempt"] == host.events[0].fields["crashes"] == attempt


@pytest.mark.parametrize("removed", ["message", "queue"])
def test_unreported_attempt_is_deleted_with_its_message(stored_host, removed):
    host = stored_host
    host.put()
    host.claim()
    host.restart()
    assert len(unreported(host)) == 1
    host.engine.admin.purge("q") if removed == "message" else host.engine.admin.delete_queue("q")
    host.restart()
    host.engine.maintenance.run_once()
    assert (unreported(host), host.claim()) == ([], [])
    assert "crashed_delivery" not in host.names()


@pytest.mark.slow
def test_consumer_in_a_client_receives_the_events(location):
    host = Host(location)
    host.put()
    host.claim()
    host.restart()
    host.engine.close()
    with Broker(location), Broker(location, role="client") as client:
        events = []
        client.on("crashed_delivery", events.append)
        assert client.queue("q").get(30).attempt == 2
        wait_until(lambda: events)


def test_job_that_only_crashed_has_no_duration_and_is_listed_first(host):
    host.engine.admin.job_register("q")
    host.put(body=b'{"job":"crashes"}')
    host.put(body=b'{"job":"a failure"}')
    host.engine.settle([(host.engine.claim(host.group, 2)[1], Nack())])
    host.engine.history.save()
    host.restart()
    found = [
        (each.name, each.failed_p95_s is None) for each in host.engine.admin.job_stats("hour")
    ]
    assert found == [("crashes", True), ("a failure", False)]


def test_crashes_are_counted_once_however_many_hosts_follow(host):
    host.put()
    for attempt in (1, 2, 3):
        assert (host.dead(), host.claim()) == ([], [(1, attempt)])
        host.restart()
        host.restart()
    assert (host.claim(), host.dead()) == ([], ["crashed"])


def test_unstarted_prefetched_message_costs_no_attempt(host):
    seqs = host.put(2)
    tracker = HostTracker(host.engine)
    tracker.open()
    leases = host.engine.claim(host.group, 2, session=tracker.claim_options["session"])
    tracker.track(leases, lambda: True)
    tracker.started(leases[0])
    tracker._table.close(remove=False)
    host.die()
    expected = [(seqs[0], Outcome.CRASHED)]
    assert [(row.seq, row.outcome) for row in StatusReader(host.path).deliveries(seqs)] == expected
    host.open()
    assert [(row.seq, row.outcome) for row in host.engine.reader.deliveries(seqs)] == expected


@pytest.mark.parametrize("loaded", [False, True])
def test_client_without_a_progress_table_has_time_to_reconnect(host, monkeypatch, loaded):
    session = OpenSession("client", host.engine.now_ms(), bytes(16))
    host.engine.writer.run(ExclusiveOpsTask([session]))
    (seq,) = host.put()
    host.claim(session=session.id)
    host.restart()
    monkeypatch.setattr(interruptions, "SWEEP_AFTER_S", 1e9)
    host.engine.maintenance.run_once()
    assert host.outcomes(seq) == [None]
    if loaded:
        while (source := host.group.index.needs_refill(1, host.engine.now_ms())) is not None:
            refill_index(host.engine, host.group, source, 1)
    monkeypatch.setattr(interruptions, "SWEEP_AFTER_S", 0)
    host.engine.maintenance.run_once()
    assert host.outcomes(seq) == [Outcome.CRASHED]
    assert host.claim() == [(seq, 2)]
    assert host.names().count("crashed_delivery") == 1


def test_client_that_never_reconnects_loses_its_deliveries(tmp_path, monkeypatch):
    monkeypatch.setattr(interruptions, "SWEEP_AFTER_S", 0)
    with closing(Hosts(tmp_path / "q.db")) as hosts:
        hosts.open()
        seqs = put(hosts, 2)
        Client(hosts).claim(2, started=1)
        hosts.open(serve=False, grace_s=0.01)
        hosts.engine.set_max_attempts(hosts.group, 1)  # applies until the consumer starts
        hosts.server.start()
        read = hosts.engine.reader.deliveries
        wait_until(lambda: [(e.seq, e.outcome) for e in read(seqs)] == [(1, Outcome.CRASHED)])
        hosts.engine.set_max_attempts(hosts.group, 2)
        (lease,) = wait_until(lambda: hosts.engine.claim(hosts.group, 1))
        assert (lease.seq, lease.attempt, lease.max_attempts) == (1, 2, 2)


def test_finished_prefetched_message_is_shown_as_acked_before_recovery(host):
    seqs = host.put()
    tracker = HostTracker(host.engine)
    tracker.open()
    (lease,) = host.engine.claim(host.group, 1, session=tracker.claim_options["session"])
    tracker._table.end(0, lease.counter, Progress.DONE)
    tracker._table.close(remove=False)
    host.die()
    assert [row.outcome for row in StatusReader(host.path).deliveries(seqs)] == [Outcome.ACKED]
