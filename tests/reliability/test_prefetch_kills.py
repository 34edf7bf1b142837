"""P2, P5 and P9 hold when a host is killed while its own consumer has prefetched messages."""

import os
import random
import shutil
import signal
import sys
import tempfile

import pytest

from embedq import Broker
from embedq.broker.dispositions import ACK, RELEASED, Ack, Nack
from embedq.broker.host import open_engine
from embedq.ipc.host.progress_recovery import recover_progress
from embedq.ipc.progress.tracker import HostTracker
from embedq.ipc.runtime_dir import resolve_runtime_dir
from tests.platforms import needs
from tests.processes import run
from tests.reliability.harness import prefetching_host
from tests.reliability.prefetch_crashes import FATAL, TOTAL, crash, read_log, run_host

pytestmark = pytest.mark.reliability

KILLS = 50 if os.environ.get("EMBEDQ_TEST_LONG") else 4
AFTER_KILL = [(FATAL, 2), *((number, 1) for number in range(FATAL + 1, TOTAL))]
KINDS = pytest.mark.parametrize("kind", ["thread", "task"])


@KINDS
def test_kill_counts_only_against_the_running_message(path, kind):
    crash(path, kind)
    assert run_host(path, kind) == AFTER_KILL
    assert not list(resolve_runtime_dir(path).iterdir())


@pytest.mark.parametrize("layout", ["current", "0.2.0"])
@needs("Unix sockets")
def test_recovery_with_a_long_database_path(tmp_path, monkeypatch, layout):
    path = tmp_path / ("long" * 30) / "q.db"
    with tempfile.TemporaryDirectory() as runtime_root:
        monkeypatch.setenv("XDG_RUNTIME_DIR", runtime_root)
        table, folder = crash(path), resolve_runtime_dir(path)
        if layout == "current":
            shutil.rmtree(folder)  # as in a restarted container
        else:
            shutil.move(table, folder)
        assert run_host(path, "thread") == AFTER_KILL
        assert not [*table.parent.glob("*.marks"), *folder.glob("*.marks")]


def test_recovery_survives_a_host_that_does_not_consume(path):
    crash(path)
    with Broker(path) as broker:
        broker.queue("other").put(1)
    assert run_host(path, "thread") == AFTER_KILL


def test_crash_is_recorded_as_a_crash_of_the_host(path):
    crash(path)
    with Broker(path) as broker:
        numbers = broker.queue("numbers", int)
        numbers.get(timeout=10).reject("stop")
        (letter,) = numbers.dead.list()
    assert letter.attempts[0].error.type == "HostDied"


def test_progress_table_of_a_killed_release_is_recovered(path, release_envs):
    env = release_envs["0.10.0"]
    fill = f"import embedq; embedq.Broker('q.db').queue('numbers', int).put_many(range({TOTAL}))"
    run([sys.executable, "-c", fill], cwd=path.parent, env=env, check=True)
    command = [sys.executable, "-P", prefetching_host.__file__, path, "thread", str(FATAL)]
    assert run(command, cwd=path.parent, env=env).returncode == -signal.SIGKILL
    assert read_log(path, was_killed=True) == [(number, 1) for number in range(FATAL + 1)]
    assert run_host(path, "thread") == AFTER_KILL


def test_power_loss_charges_no_unstarted_message(path):
    table = crash(path)
    data = table.read_bytes()
    table.write_bytes(data[:8].ljust(len(data), b"\0"))  # only the initial contents were synced
    handled = run_host(path, "thread")
    assert handled[0][0] < FATAL
    assert handled == [(number, 1) for number in range(handled[0][0], TOTAL)]


def test_single_attempt_messages_survive_the_loss_of_the_progress_table(path):
    crash(path, single_attempt=FATAL + 2).unlink()
    attempts = dict(run_host(path, "thread"))
    assert [attempts[n] for n in range(FATAL, TOTAL)] == [2, 2, *[1] * (TOTAL - FATAL - 2)]


def test_only_a_plain_ack_is_recovered_as_an_ack(path):
    class AckWithData(Ack):
        """An ack whose content neither the progress table nor the result file holds."""

    engine = open_engine(path)
    group = engine.group(engine.queue("numbers"))
    engine.put_many(group.queue, [b"ack", b"result", b"nack", b"released", b"unstarted"])
    tracker = HostTracker(engine)
    tracker.open()
    # Without `prefetch`, closing the engine commits nothing, like a kill.
    leases = engine.claim(group, 5, session=tracker.claim_options["session"])
    tracker.track(leases, lambda: True)
    for lease, disposition in zip(leases, [ACK, AckWithData(), Nack(), RELEASED], strict=False):
        tracker.started(lease)
        tracker.ended([(lease, disposition)])
    tracker.close()
    engine.close(release=False)
    with open_engine(path) as engine:
        recover_progress(engine)
        (group,) = engine.groups()
        assert group.waiting == 4
        found = {lease.message.body: lease.attempt for lease in engine.claim(group, 5)}
    assert found == {b"result": 2, b"nack": 2, b"released": 1, b"unstarted": 1}


@KINDS
@needs("setitimer")
def test_each_random_kill_affects_at_most_one_message(path, kind):
    rng, handled, total = random.Random(kind), [], 0
    for _ in range(KILLS):
        with Broker(path) as broker:
            broker.queue("numbers", int).put_many(range(total, total + 1000))
        fatal, delay = total + rng.randrange(50, 600), rng.uniform(1e-5, 0.01)
        handled += run_host(path, kind, fatal, delay, status=-signal.SIGALRM)
        total += 1000
    handled += run_host(path, kind)
    assert list(dict(handled)) == list(range(total))  # complete and in order
    assert len(set(handled)) == len(handled)  # no attempt went uncounted
    assert sum(attempt > 1 for _, attempt in handled) <= KILLS
