"""Adds job, schedule, limit, expiry and queue deletion operations to the store comparison."""

from __future__ import annotations

from zlib import crc32

from hypothesis import strategies as st
from hypothesis.stateful import rule

from embedq.broker.limits.quotas import hold_name
from embedq.envelope.lifecycle import Reason
from embedq.message import Draft
from embedq.storage import ops
from embedq.storage.ops.limits import EndHold, SaveQuota
from embedq.storage.read.jobs import JobProgress, ScheduleDefinition, ScheduleRecord
from embedq.storage.read.limits import QUOTA_GROUP, Usage
from tests.conformance.machine import GONE, StoresAgree, pick, pick_some, picks, some_picks
from tests.conformance.scenario import EVERYTHING, row
from tests.conformance.store_pair import Side

unique_keys = st.lists(st.sampled_from([None, "u", "u", "v"]), min_size=1, max_size=3)
names = st.sampled_from(["a", "b"])
quota_values = st.sampled_from([None, '{"rate":"1/s"}', '{"concurrency":null}'])


class JobStoresAgree(StoresAgree):
    """As in the engine, a queue is marked as a job queue before it has job state."""

    def job_queue(self, queue: int) -> int:
        self.flush()
        number = pick(self.queues(), queue)
        rows, _ = self.pair.left.store.catalogue()
        (name,) = (each.name for each in rows if each.id == self.pair.left.queues[number])
        self.submit(lambda _: ops.MarkJobQueue(name))
        return number

    def some_jobs(self, queue: int, chosen: list[int]) -> tuple[int, list[int]]:
        number = self.job_queue(queue)
        seqs = self.pair.left.seqs(self.pair.left.queues[number])
        return number, pick_some(seqs, chosen) if seqs else []

    @rule(queue=picks, keys=unique_keys)
    def enqueue(self, queue: int, keys: list[str | None]) -> None:
        number, calls = self.job_queue(queue), [row(b"{}", unique_key=key) for key in keys]
        self.submit(
            lambda side: ops.PutRows(side.queues[number], self.now, calls),
            lambda _, op: (op.seqs, op.stored),
            [],
        )

    @rule(queue=picks, chosen=some_picks, name=names)
    def save_step_and_progress(self, queue: int, chosen: list[int], name: str) -> None:
        for seq in self.some_jobs(queue, chosen)[1]:
            step = ops.SaveStep(seq, name, self.now, b"%d" % self.now)
            progress = ops.SaveProgress(seq, JobProgress(self.now))
            self.submit(lambda _, op=step: op, seqs=[])
            self.submit(lambda _, op=progress: op, seqs=[])

    @rule(group=picks, chosen=some_picks)
    def succeed(self, group: int, chosen: list[int]) -> None:
        for queue in range(len(self.queues())):
            self.job_queue(queue)
        number = pick(self.groups(), group)
        seqs = self.start_some(number, chosen, 1)
        self.flush()
        values: list[object] = []
        for seq in seqs:
            result = b"%d" % seq
            values += (self.now, seq, "job", self.now, self.now + 100, 1, crc32(result), result)
        if seqs:
            self.capacity += 1
            self.submit(lambda _: ops.SaveResults(values, 1), seqs=[])
            self.submit(
                lambda side: ops.Ack(side.groups[number], self.now, seqs),
                lambda _, op: op.removed,
                seqs,
            )

    @rule(queue=picks, chosen=picks)
    def cancel_job(self, queue: int, chosen: int) -> None:
        number, seqs = self.some_jobs(queue, [chosen])
        (seq,) = seqs or [GONE]
        self.capacity += 1
        self.submit(lambda _: ops.SaveCancellation(seq, self.now, None, 2), seqs=[])
        self.submit(lambda side: ops.Cancel(side.queues[number], [seq]), seqs=[seq])

    @rule(group=picks, chosen=picks, name=names)
    def fail_and_redrive(self, group: int, chosen: int, name: str) -> None:
        self.save_step_and_progress(0, list(range(9)), name)
        self.flush()
        self.move_to_dead(group, chosen, Reason.REJECTED, None)
        self.flush()
        if self.pair.left.letter_ids():
            self.redrive(0, [chosen])

    @rule(chosen=some_picks)
    def delete_jobs(self, chosen: list[int]) -> None:
        seqs = pick_some([*range(1, 12), *self.pair.left.all_seqs()], chosen)
        self.submit(lambda _: ops.DeleteJobs(seqs), seqs=[])

    @rule(queue=picks, name=names, action=st.sampled_from(["tick", "tick", "pause", "delete"]))
    def change_schedule(self, queue: int, name: str, action: str) -> None:
        number, puts = self.job_queue(queue), {}
        definition = ScheduleDefinition("job", "q", "@daily", "UTC", "all", "allow", Draft(b"{}"))

        def put(side: Side) -> ops.PutRows:
            puts[side] = ops.PutRows(side.queues[number], self.now, [row(b"{}")])
            return puts[side]

        def save(side: Side) -> ops.SaveSchedule:
            record = ScheduleRecord(name, definition, self.now, paused=action == "pause")
            return ops.SaveSchedule(record, puts.get(side))

        if action == "tick":
            self.capacity += 1
            self.submit(put, seqs=[])
        self.submit((lambda _: ops.DeleteSchedule(name)) if action == "delete" else save, seqs=[])

    @rule(group=picks, limits=st.sampled_from([None, "[{}]"]), window=names, period=picks)
    def limit_group(self, group: int, limits: str | None, window: str, period: int) -> None:
        number = pick(self.groups(), group)
        usage = [Usage(window, 2, self.now // 200 * 200 + 200 * (period % 3))] * (1 + period % 2)
        self.submit(lambda side: ops.SaveLimits(side.groups[number], limits), seqs=[])
        self.submit(lambda side: ops.RecordUsage(side.groups[number], usage), seqs=[])

    @rule(name=names, key=names, declared=quota_values, overrides=quota_values)
    def save_quota(self, name: str, key: str, declared: str | None, overrides: str | None) -> None:
        self.submit(lambda _: SaveQuota(name, key, declared, overrides), seqs=[])

    @rule(held=names, ended=names, period=picks)
    def hold_quota(self, held: str, ended: str, period: int) -> None:
        usage = [Usage(hold_name(held, None), 1, self.now + 200 * (period % 3))]
        self.submit(lambda _: ops.RecordUsage(QUOTA_GROUP, usage), seqs=[])
        self.submit(lambda _: EndHold(hold_name(ended, None)), seqs=[])

    @rule(group=picks, chosen=some_picks)
    def expire(self, group: int, chosen: list[int]) -> None:
        self.flush()
        number = pick(self.groups(), group)
        own = [seq for seq in self.pair.left.all_seqs() if not self.of_another_queue(seq, number)]
        seqs = sorted(pick_some([*own, GONE], chosen))
        self.submit(
            lambda side: ops.Expire(side.groups[number], seqs, self.now, "detail"),
            lambda _, op: (sorted(op.moved), op.removed, op.replaced),
        )

    @rule(queue=picks)
    def delete_queue(self, queue: int) -> None:
        self.flush()
        number, left = pick(self.queues(), queue), self.pair.left
        _, groups = left.store.catalogue()
        members = {left.group_number(g.id) for g in groups if g.queue == left.queues[number]}
        self.submit(
            lambda side: ops.DeleteQueue(side.queues[number], 0, EVERYTHING),
            lambda _, op: op.removed,
        )
        for side in self.pair.sides:
            side.removed |= members
            side.deleted.add(number)
        self.declare_queue(queue % 2, None)  # the other rules need a queue and a group
        self.declare_group(queue, 0, 0)
        self.pair.compare(self.limit, self.now, in_full=True)
