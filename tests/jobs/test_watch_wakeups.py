"""Every commit that changes a job wakes its watchers, in random sequences of operations."""

from contextlib import ExitStack, suppress
from functools import partial
from random import Random

import pytest

import embedq
from embedq import Broker, RetryPolicy
from embedq.broker.jobs.tasks import get_job
from embedq.errors import Empty, JobError
from embedq.storage.read.jobs import FINAL_STATES
from embedq.testing import Sandbox


class Auditor:
    """Watches all unfinished jobs, and records the changes that have woken nobody."""

    def __init__(self, engine):
        self.missed = []
        self.states = set()
        self._engine = engine
        self._seen = {}
        self._last_seq = 0
        self._woken = set()
        self._waits = ExitStack()
        finish_commit = engine.writer.after_apply
        engine.writer.after_apply = lambda ops: (finish_commit(ops), self.check(ops))

    def check(self, cause):
        engine = self._engine
        for seq, before in self._seen.items():
            now = get_job(engine, seq)
            if now is None or seq in self._woken:
                continue
            is_due = before.state == "delayed" and before.due <= engine.now_ms()
            if (now.seq, now.fingerprint()) != (seq, before.fingerprint()) and not is_due:
                self.missed.append((before, now, cause))
        self._waits.close()
        self._woken.clear()
        seqs = [*self._seen, *range(self._last_seq + 1, engine.store.last_seq + 1)]
        self._last_seq = engine.store.last_seq
        records = (get_job(engine, seq) for seq in seqs)
        self._seen = {x.seq: x for x in records if x is not None and x.state not in FINAL_STATES}
        for seq, record in self._seen.items():
            self.states.add(record.state)
            for waiters in (engine.job_waiters, engine.job_watchers):
                self._waits.enter_context(waiters.watch(seq, partial(self._woken.add, seq)))


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 0])
def test_no_change_is_missed(seed):
    random, broker = Random(seed), Broker(":memory:")

    @broker.job(name="leaf", retry=RetryPolicy(max_attempts=2))
    def leaf():
        embedq.current_job().progress(random.random())
        if random.random() < 0.6:
            raise ValueError

    @broker.job(name="flow")
    def flow(rounds):
        embedq.sleep("nap", "1s")
        calls = [leaf.call(), leaf.call(), leaf.using(delay="1m").call()]
        embedq.gather("all", calls, return_exceptions=True)
        embedq.wait_for("go")
        if rounds:
            embedq.continue_as(rounds - 1)

    def any_job(state=None):
        jobs = broker.jobs.list(state=state)
        return broker.get_job(random.choice(jobs).id if jobs else leaf.enqueue().id)

    with Sandbox() as sandbox:
        operations = [
            lambda: flow.enqueue(1),
            lambda: leaf.using(delay="20s", ttl="30s").enqueue(),
            lambda: leaf.using(unique_key="key", debounce=random.choice([0, 30])).enqueue(),
            lambda: any_job().cancel(cleanup=random.random() < 0.5),
            lambda: any_job(random.choice(["delayed", "retrying"])).run_now(),
            lambda: any_job("suspended").signal("go"),
            lambda: broker.jobs.redrive([any_job("failed").id]),
            lambda: sandbox.advance(random.choice([0, 2, 15])),
            sandbox.crash,
        ]
        auditor = Auditor(broker.backend)
        for operation in random.choices(operations, k=80):
            with suppress(Empty, JobError):
                operation()
            auditor.check(operation)
        assert auditor.missed == []
        assert auditor.states == {"delayed", "queued", "running", "suspended", "retrying"}
