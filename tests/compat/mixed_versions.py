"""Scenarios in which a release and the current code share a database, on either store.

`start` is the fixture of that name. `first` and `second` are each "old" or "new".
"""

import signal

import pytest

from embedq.storage.schema import VERSION
from tests.polling import wait_until

BOTH_WAYS = pytest.mark.parametrize(("first", "second"), [("old", "new"), ("new", "old")])


def check_messages(start, first, second):
    host, client = start(first, "host"), start(second, "client")
    client("jobs.put_many(['a', 'b']), jobs.put('c', priority=5, headers={'k': 'v'})")
    assert client("len(jobs.peek(10)), jobs.stats().stored") == [3, 3]
    assert client("(d := jobs.get(20)).body, dict(d.headers)") == ["c", {"k": "v"}]
    client("d.extend('5m'), d.nack(delay=0)")
    assert client("(d := jobs.get(20)).body, d.attempt") == ["c", 2]
    client("d.reject('invalid')")
    assert client("events.get(timeout=20).queue, len(jobs.dead.list())") == ["jobs", 1]
    client("jobs.get(20).release(), jobs.get(20).ack(), jobs.dead.redrive()")
    client("jobs.pause(), jobs.resume(), broker.stats(), jobs.cancel(jobs.put('d').id)")
    assert host("[each.body.decode() for each in jobs.peek(10)]") == ["b", "c"]
    assert client("jobs.purge()") == 2


def check_killed_client(start, first, second):
    host, client = start(first, "host"), start(second, "client")
    client("jobs.put('x'), (d := jobs.get(20)).body")
    client.kill()
    assert host("jobs.get(20).attempt") == 2


#: Declares jobs. The process that runs this also consumes them.
JOBS = """
import os

@broker.job(name="double", rate="100/h")
def double(n: int) -> int:
    embedq.current_job().progress(1, 2)
    return embedq.step("multiply", lambda: 2 * n)

@broker.schedule(every="100ms", name="often", overlap="skip")
@broker.job(name="tick")
def tick() -> int:
    return os.getpid()

@broker.job(name="limited", rate_per_key="1/h", limit_key=lambda key: key)
def limited(key: str) -> str:
    return key
"""


def check_jobs(start, first, second):
    host, client = start(first, "host"), start(second, "client")
    client(f"exec({JOBS!r}), broker.start()")
    id_ = client("(h := double.enqueue(21)).id")
    assert client("h.result(60)") == host(f"broker.get_job({id_!r}).result(60)") == 42
    assert host(f"[each.name for each in broker.get_job({id_!r}).status().steps]") == ["multiply"]

    client("(later := double.using(unique_key='k', delay='1h'))")
    assert client("(h := later.enqueue(1)).duplicate, later.enqueue(2).id == h.id") == [0, 1]
    assert client("h.cancel(), later.enqueue(3).duplicate") == [True, False]

    client("(handles := [limited.enqueue(key) for key in 'aab'])")
    assert client("handles[2].result(60), handles[1].status().state") == ["b", "queued"]
    assert host("broker.queue('limited').get_many(1)") == []

    wait_until(lambda: host("len(broker.jobs.list(name='tick', state='succeeded'))") >= 2)
    client("broker.jobs.pause_schedule('often')")
    assert host("[each.paused for each in broker.jobs.schedules()]") == [True]
    assert host("broker.jobs.run_schedule('often').result(60)") == client.pid
    assert client("jobs.put('x'), jobs.delete()")[1] == 1


def check_job_state(start):
    host, old, new = start("old", "host"), start("old", "client"), start("new", "auto")
    old(f"exec({JOBS!r}), broker.start()")
    new(f"exec({JOBS!r})")
    enqueue = "double.using(unique_key='k', delay='1h').enqueue(1).id"
    held, finished = old(enqueue), old("(h := limited.enqueue('a')).id")
    old("h.result(60)")
    host.kill()
    assert old(enqueue) == new(enqueue) == held
    assert new(f"broker.get_job({finished!r}).result(60)") == "a"
    old("(handles := [limited.enqueue(key) for key in 'ab'])")
    assert old("handles[1].result(60), handles[0].status().state") == ["b", "queued"]
    ticks = "len(broker.jobs.list(name='tick', limit=1000))"
    before = new(ticks)
    wait_until(lambda: new(ticks) > before)


WORKFLOW = """
child = broker.job(lambda n: 2 * n, name="child")

@broker.job(name="parent")
def parent() -> list[int]:
    return [*embedq.gather("children", map(child.call, (1, 2))), embedq.wait_for("last")]
"""


def check_workflow(start, first, second):
    host, client = start(first, "host"), start(second, "client")
    client(f"exec({WORKFLOW!r}), broker.start()")
    id_ = client("(h := parent.enqueue()).id")
    host(f"(h := broker.get_job({id_!r})).id")
    wait_until(lambda: host("getattr(h.status().waiting_for, 'name', None)") == "last")
    host("h.signal('last', 5)")
    assert client("h.result(60)") == host("h.result(60)") == [2, 4, 5]


#: Declares jobs with the features of 0.5.0.
CHARGE = """
import logging

@broker.job(name="charge", job_logs="info")
def charge(order: int) -> None:
    logging.getLogger("shop").info("charging order %d", order)
    raise embedq.Reject(embedq.first("answer", signals=["accept", "decline"])[0])

@charge.on_failure
@broker.job(name="mark_unpaid")
def mark_unpaid(job: embedq.JobStatus) -> list[object]:
    return [job.id, job.args]
"""


def check_debounce_logs_and_failure_handlers(start, first, second):
    host, client = start(first, "host"), start(second, "client")
    client(f"exec({CHARGE!r}), broker.start()")
    id_ = client("(h := charge.using(unique_key='k', debounce='1h').enqueue(1)).id")
    assert client("charge.using(unique_key='k', debounce=0).enqueue(2).id") == id_
    host(f"(h := broker.get_job({id_!r})).id")
    wait_until(lambda: host("getattr(h.status().waiting_for, 'name', None)") == "answer")
    host("h.signal('decline')")
    (handler,) = wait_until(lambda: host("[j.id for j in broker.jobs.list(name='mark_unpaid')]"))
    for process in (host, client):
        assert process(f"broker.get_job({handler!r}).result(60)") == [id_, [2]]
        assert process("[each.message for each in h.logs()]") == ["charging order 2"]


def await_refused_takeover(process, host, number=signal.SIGKILL):
    """Kill the host, and wait until the released process has tried to replace it."""
    process("broker.on('not_hosted', events.put)")
    host.send_signal(number)
    assert f"schema version {VERSION}" in process("events.get(timeout=60).fields['detail']")


def check_takeover(start):
    host, old, new = start("new", "host"), start("old", "auto"), start("new", "client")
    new(f"exec({WORKFLOW!r}), broker.start()")
    new("(h := parent.enqueue()).id")
    wait_until(lambda: new("getattr(h.status().waiting_for, 'name', None)") == "last")
    host("jobs.put_many(['a', 'b'])")
    for client in (old, new):
        client("(d := jobs.get(20)).body")
    host.kill()
    for client in (old, new):
        client("d.ack(), jobs.put('after')")
    assert new("broker.stats().epoch, jobs.stats().stored") == [2, 2]
    new("h.signal('last', 5)")
    assert new("h.result(60)") == [2, 4, 5]


def check_refused_takeover(start):
    host, old = start("new", "host"), start("old", "auto")
    host("jobs.put_many(['held', 'waiting'])")
    old("(d := jobs.get(20)).body")
    await_refused_takeover(old, host)
    new = start("new", "auto")
    assert new("(d := jobs.get(20)).body, d.attempt, d.ack()") == ["waiting", 1, None]
    old("d.ack()")
    assert old("broker.stats().epoch, jobs.stats().stored") == [2, 0]
