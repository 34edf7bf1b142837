"""What 1,000 idle watchers cost the host, and how soon a watcher sees a change."""

import asyncio
import os
import threading
from pathlib import Path
from statistics import median, quantiles
from time import perf_counter, sleep
from typing import Any

from benchmarks.measure import TIMEOUT_S, Case, Run
from benchmarks.postgres_processes import remote_host
from embedq import Broker, JobHandle, current_job
from embedq.broker.jobs.waiting import WATCH_MAX_S


def cpu_seconds(pid: int) -> float:
    """Return the user and system time of a process. Needs Linux."""
    fields = Path(f"/proc/{pid}/stat").read_text(encoding="utf-8").rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


async def percent_of_core(pid: int, seconds: float) -> float:
    """Return the processor use of a process over the next `seconds`."""
    started = perf_counter()
    cpu = cpu_seconds(pid)
    await asyncio.sleep(seconds)
    return 100 * (cpu_seconds(pid) - cpu) / (perf_counter() - started)


async def idle_cost(pid: int, handles: list[JobHandle[Any]], seconds: float) -> float:
    """Return the host's processor use while each job has a watcher."""
    watches = [each.awatch() for each in handles]
    for each in watches:
        await anext(each)
    waits = [asyncio.ensure_future(anext(each)) for each in watches]
    await asyncio.sleep(seconds / 20)  # lets the waits reach the host
    percent = await percent_of_core(pid, seconds)
    if any(each.done() for each in waits):
        raise RuntimeError("a watcher has stopped waiting, although its job has not changed")
    return percent


def idle_watchers(run: Run) -> dict[str, float]:
    """Watch 1,000 delayed jobs from a client. The host is another process."""
    seconds = WATCH_MAX_S * min(1, run.scale)  # so that each watcher renews its wait once
    with remote_host(str(run.path), "socket") as pid, Broker(run.path, role="client") as client:
        job = client.jobs.named("later", queue="later").using(delay="1d")
        handles = [job.enqueue() for _ in range(run.count(1000))]
        return {
            "no watchers, % of the host's core": asyncio.run(percent_of_core(pid, seconds / 12)),
            "idle watchers, % of the host's core": asyncio.run(idle_cost(pid, handles, seconds)),
        }


def latencies_ms(broker: Broker, count: int) -> list[float]:
    """Return the times from a call of `progress`, before its commit, to the watcher's status."""
    seen = threading.Semaphore(0)

    @broker.job(name="report")
    def report() -> None:
        for _ in range(count):
            seen.acquire(timeout=TIMEOUT_S)
            sleep(0.01)  # lets the watcher begin its next wait
            current_job().progress(perf_counter())
        seen.acquire(timeout=TIMEOUT_S)

    samples = []
    with broker:
        for status in report.enqueue().watch(TIMEOUT_S):
            if status.state == "running":
                if status.progress is not None:
                    samples.append(1000 * (perf_counter() - status.progress.done))
                seen.release()
    return samples


def changes(run: Run) -> dict[str, float]:
    """Run a job and its watcher in a client of another process, and then in the host."""
    count = run.count(500)
    with remote_host(str(run.path), "socket"):
        samples = {"a client's": latencies_ms(Broker(run.path, role="client"), count)}
    samples["the host's"] = latencies_ms(Broker(run.path), count)
    results = {}
    for name, values in samples.items():
        results[f"progress to {name} watcher, p50 ms"] = median(values)
        results[f"progress to {name} watcher, p99 ms"] = quantiles(values, n=100)[-1]
    return results


CASES: dict[str, Case] = {"idle watchers": idle_watchers, "changes": changes}
RATIOS: list[tuple[str, str]] = []
