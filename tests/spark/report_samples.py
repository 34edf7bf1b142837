"""Sample report data: empty, with many queues, and with hostile text."""

from __future__ import annotations

import random
from datetime import UTC, datetime, timedelta

from msgspec.structs import replace

from embedq.spark.pipelines.reports.model import (
    MAX_SERIES,
    OTHERS,
    Attempt,
    DeadLetterStats,
    DeliveryStats,
    Durations,
    Failure,
    ReportData,
    SlowDelivery,
    StepStats,
)

START = datetime(2026, 3, 1, 8, tzinfo=UTC)
HOSTILE = (
    "</td><script>alert(1)</script>",
    "<img src=x onerror=alert(1)>",
    '" onmouseover="alert(1)" x="',
    "{{ 7*7 }}{% raw %}",
    '=HYPERLINK("http://x.invalid";"y")',
    r"$\frac{1}{0$ and \alpha",
    "\x1b[31mred\x07 \u202etxet denrut\u200b",
    "名前 🎉 \x00 end",
    "a" * 255,
)


def nothing():
    return ReportData(source="queue orders in shop.db", total=DeliveryStats(), letters=[])


def figures(rng, deliveries, **more):
    bad = deliveries // 8
    wait, run = rng.uniform(0.01, 30), rng.uniform(0.005, 3)
    return DeliveryStats(
        deliveries=deliveries,
        messages=deliveries - bad // 2,
        acked=deliveries - bad,
        acked_at_once=deliveries - bad - bad // 3,
        failed=bad - bad // 2,
        timed_out=bad // 4,
        dead=bad // 2 - bad // 4,
        waits=deliveries,
        wait=Durations(wait / 3, wait, 4 * wait, 9 * wait, deliveries * wait / 2, p95=2 * wait),
        run=Durations(run / 4, run, 3 * run, 20 * run, deliveries * run / 2, p95=2 * run),
        finished=deliveries - bad,
        end_to_end=Durations(wait / 2, wait, 5 * wait, 9 * wait, deliveries * wait / 2, 3 * wait),
        first=START,
        last=START + timedelta(hours=30),
        **more,
    )


def _sum(parts, **more):
    """Sum the counts and take the maximum of the durations."""
    counted = (
        "deliveries messages acked acked_at_once failed timed_out dead waits finished".split()
    )
    summed = {name: sum(getattr(one, name) for one in parts) for name in counted}
    for kind in ("wait", "run", "end_to_end"):
        times = [getattr(one, kind) for one in parts]
        longest = {n: max(getattr(one, n) for one in times) for n in Durations.__struct_fields__}
        summed[kind] = replace(Durations(**longest), total=sum(one.total for one in times))
    return DeliveryStats(**summed, first=START, last=START + timedelta(hours=30), **more)


def many(names, hours=30, seed=1):
    """Create report data for the given queue names."""
    rng = random.Random(seed)
    sizes = sorted((rng.randrange(20, 5000) for _ in names), reverse=True)
    queues = [figures(rng, n, queue=name) for name, n in zip(names, sizes, strict=True)]
    apart = [one.queue for one in queues[:MAX_SERIES]] + [OTHERS] * (len(queues) > MAX_SERIES)
    since = [START + timedelta(hours=n) for n in range(hours)]
    total = _sum(queues)
    causes = [_failure(rng, name, n, total.unsuccessful) for n, name in enumerate(names[:14])]
    queue_intervals = [
        figures(rng, rng.randrange(1, 90), since=at, queue=name) for at in since for name in apart
    ]
    steps = [
        StepStats(job=one.queue, step=one.queue, runs=9, failed=2, interrupted=1, run=one.run)
        for one in queues
    ]
    return ReportData(
        source="the archive shop",
        total=total,
        queues=queues,
        consumers=[replace(one, group="default") for one in queues],
        workers=[
            replace(one, group="default", worker=f"host {n} {one.queue}")
            for n, one in enumerate(queues)
        ],
        jobs=[replace(one, queue=None, job=one.queue) for one in queues],
        steps=steps,
        step_groups=steps,
        queue_count=len(names),
        consumer_count=len(names),
        worker_count=len(names),
        intervals=[_sum([s for s in queue_intervals if s.since == at], since=at) for at in since],
        queue_intervals=queue_intervals,
        attempts=[
            Attempt(queue=name, attempt=n, acked=400 // n, dead=n, again=120 // n)
            for name in apart
            for n in range(1, 6)
        ],
        longest_runs=[_slow(rng, name, n) for n, name in enumerate(names[:20])],
        longest_waits=[_slow(rng, name, n) for n, name in enumerate(names[:20])],
        failures=causes,
        letters=[_letters(one) for one in causes],
        letter_count=sum(one.dead for one in causes),
    )


def first_attempts(**queues):
    """Create hourly report data from the (failures, attempts) of each hour and queue."""

    def interval(hour, queue, *samples):
        failures, attempts = map(sum, zip(*samples, strict=True))
        since = START + timedelta(hours=hour)
        return DeliveryStats(queue=queue, since=since, messages=attempts, failed_at_once=failures)

    hours = list(enumerate(zip(*queues.values(), strict=True)))
    return replace(
        nothing(),
        intervals=[interval(hour, None, *samples) for hour, samples in hours],
        queue_intervals=[
            interval(hour, queue, sample)
            for hour, samples in hours
            for queue, sample in zip(queues, samples, strict=True)
        ],
    )


def _failure(rng, name, n, of):
    return Failure(
        fingerprint=f"{rng.getrandbits(48):012x}",
        queue=name,
        group="default" if n % 2 else name,
        type=("ConnectionError", "ValueError", "TimeoutError", name)[n % 4],
        place="shop:charge" if n % 3 else "",
        message=f"no answer from {name}",
        traceback=f'  File "/srv/shop.py", line {n}, in charge\n    pay({name!r})\n' * 4,
        deliveries=of // 2 ** (n + 1) or 1,
        timed_out=n % 2 * 10,
        crashed=3 if n == 2 else 0,
        dead=of // 2 ** (n + 3),
        first=START,
        last=START + timedelta(hours=20),
        ids=[f"{rng.getrandbits(128):032x}" for _ in range(3)],
    )


def _letters(one):
    return DeadLetterStats(
        reason="max_attempts",
        letters=one.dead,
        **{
            key: getattr(one, key)
            for key in ("fingerprint queue group type place message first last ids".split())
        },
    )


def _slow(rng, name, n):
    return SlowDelivery(
        queue=name,
        group="default",
        id=f"{rng.getrandbits(128):032x}",
        worker=f"host {n}",
        attempt=1,
        outcome="timed_out",
        started=START + timedelta(minutes=n),
        wait=rng.uniform(10, 4000) / (n + 1),
        run=rng.uniform(10, 4000) / (n + 1),
    )
