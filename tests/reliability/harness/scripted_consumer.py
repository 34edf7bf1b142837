"""A consumer or job that performs the actions in `program.json` and logs what it observes.

Run it in the program's directory, as the leader of a new session. It exits when the queue is empty
or paused, or when an action stops or kills it.
"""

import json
import os
import signal
from pathlib import Path

from embedq import Broker, Delivery, QueueFull, Reject, RetryPolicy, current_job
from embedq.ipc.client.engine import RemoteEngine
from embedq.workers.claiming import prefetch

PROGRAM = json.loads(Path("program.json").read_text())
IS_JOB = PROGRAM["kind"] == "job"

broker = Broker("q.db", durability="normal")
queue = broker.queue("work", **({"retain": "1h"} if PROGRAM["retains"] else {}))
if PROGRAM["role"] == "remote":
    RemoteEngine._create_progress_table = lambda _: None


def log(name, *values):
    with Path(name).open("a") as file:
        file.write(json.dumps(values) + "\n")


def id_of(number):
    return json.loads(Path("ids.json").read_text())[number]


def job_for(number, **options):
    # A remote client prefetches no job with a unique key, so only the checked ones have one there.
    nearby = {PROGRAM["actions"].get(str(number + offset)) for offset in (-1, 0, 1)}
    if PROGRAM["role"] != "remote" or "unique" in nearby:
        options["unique_key"] = str(number)
    return job.using(**options)


def put(number, **options):
    return job_for(number, **options).enqueue(number) if IS_JOB else queue.put(number, **options)


def put_many(numbers):
    if IS_JOB:
        return broker.jobs.enqueue_many(job_for(number).call(number) for number in numbers)
    return queue.put_many(numbers)


class Actions:
    """Each action receives the current message number and returns an observation."""

    def stats(self, _):
        stats = queue.stats()
        (group,) = stats.groups
        counts = [stats.length, stats.dead, group.waiting, group.leased, group.acked]
        return [*counts, group.delivered, broker.stats().events.get("released", 0)]

    def peek(self, _):
        return [str(message.body) for message in queue.peek(3)]

    def cancel(self, number):
        ids = [id_of(number + offset) for offset in (2, 0, -1)]
        return [broker.get_job(id_).cancel() if IS_JOB else bool(queue.cancel(id_)) for id_ in ids]

    def urgent(self, number):
        put(-number, priority=5)

    def ordered(self, number):
        for offset in range(3):
            put(-number - offset, priority=5, ordering_key="key")

    def bound(self, number):
        limit = PROGRAM["total"] - number + 3
        broker.backend.admin.declare("work", {"max_length": limit, "when_full": "reject"})

    def fill(self, number):
        try:
            for count in range(100):
                put(1000 * number + count)
        except QueueFull:
            broker.backend.admin.declare("work", {"max_length": None})
        return count

    def fail(self, number):
        raise ValueError(number)

    def reject(self, number):
        raise Reject(str(number))

    def pause(self, _):
        queue.pause()

    def purge(self, _):
        return queue.purge()

    def stop(self, _):
        broker.stop()

    def kill(self, _):
        os.killpg(0, signal.SIGKILL)

    def status(self, number):
        found = [broker.get_job(id_of(number + offset)).status() for offset in (-1, 0, 1)]
        return [(status.state, status.attempts) for status in found]

    def running(self, _):
        return len(broker.backend.admin.job_list("running", None, None, None, 100))

    def unique(self, number):
        return [put(number + offset).duplicate for offset in (-1, 0, 1)]


def handle(number, attempt):
    log("trace", number, attempt)
    action = PROGRAM["actions"].get(str(number))
    if action is not None and attempt == 1:
        (group,) = broker.backend.queues["work"].groups
        log("leased", action, len(group.leases))
        log("trace", action, getattr(Actions(), action)(number))
    return 2 * number


def consume(number: int, delivery: Delivery):
    handle(number, delivery.attempt)


async def consume_async(number: int, delivery: Delivery):
    consume(number, delivery)


def double(number: int) -> int:
    return handle(number, current_job().attempt)


async def double_async(number: int) -> int:
    return double(number)


def make_claim_sizes_deterministic():
    prefetch.PREFETCH_S = prefetch.HOLD_S = 1e6
    prefetch.WARMUP_CALLS = 2
    original = prefetch.Prefetcher.__init__

    def open_first(prefetcher, backend):
        original(prefetcher, backend)
        prefetcher.tracker.open()

    prefetch.Prefetcher.__init__ = open_first


make_claim_sizes_deterministic()
exec(PROGRAM["fault"])
OPTIONS = {"concurrency": 1, "retry": RetryPolicy(base=0, cap=0), **PROGRAM["options"]}
if PROGRAM["pool"] == "process":
    OPTIONS["pool"] = "process"
IS_ASYNC = PROGRAM["pool"] == "task"
if IS_JOB:
    job = broker.job(name="work", **OPTIONS)(double_async if IS_ASYNC else double)
else:
    queue.consumer(**OPTIONS)(consume_async if IS_ASYNC else consume)

if __name__ == "__main__":
    if not Path("ids.json").exists():
        ids = [each.id for each in put_many(range(PROGRAM["total"]))]
        Path("ids.json").write_text(json.dumps(ids))
    queue.resume()
    broker.holder.node.wait_until_served()
    log("trace", "start")
    log("trace", "clean", broker.run(burst=True).is_clean)
