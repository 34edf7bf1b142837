"""Workloads in which one call or one maintenance step handles `count` rows.

Each is a generator that stores the rows before its `yield`, and handles them after it.
"""

import embedq
from embedq.broker.dispositions import ACK
from embedq.storage.read.limits import QUOTA_GROUP
from tests.growth import data
from tests.growth.scenarios import JOBS

WORKLOADS = []


def workload(function):
    WORKLOADS.append(function)
    return function


def drain(d, *tables):
    """Run maintenance until the tables are empty."""
    for _ in range(100):
        d.run("61s")
        if not any(d.count(table) for table in tables):
            return
    raise AssertionError({table: d.count(table) for table in tables})


@workload
def purge(d, count):
    data.retrying(d.engine, "purged", count // 2)
    data.put(d.engine, "purged", count // 2, keys=["ordering_key"])
    yield
    assert d.broker.queue("purged").purge() == count


@workload
def groups(d, count):
    queue = d.broker.queue("groups")
    for name in ("default", "purged", "removed", "unread"):
        queue.group(name, start="beginning")
    data.settled(d.engine, "groups", count)
    d.engine.settle([(lease, ACK) for lease in data.claim(d.engine, "groups", count, "removed")])
    yield
    queue.group("removed").remove()
    queue.group("purged").purge()
    queue.group("unread").remove()
    drain(d, "msg", "delivery")


@workload
def dead_letters(d, count):
    data.dead_letters(d.engine, "dead", count)
    yield
    queue = d.broker.queue("dead")
    queue.dead.redrive(all=True, limit=count // 2)
    queue.dead.purge(all=True)
    queue.purge()


@workload
def deletion(d, count):
    queue = d.broker.queue("deleted", retain="100d")
    options = {"keys": ["dedup_key", "unique_key"], "dedup_window_ms": data.FAR_S * 1000}
    data.journals(d.engine, data.results(d.engine, "deleted", count, **options))
    yield
    queue.delete()
    drain(d, "msg", "delivery", "job", "job_key", "job_step", "job_log", "dedup")


@workload
def message_expiry(d, count):
    d.broker.queue("expiring").group()
    data.put(d.engine, "expiring", count, expires_at_ms=d.engine.now_ms() + 1000)
    yield
    drain(d, "msg")
    d.broker.queue("expiring").dead.purge(all=True)


@workload
def quota_changes(d, count):
    vendor, far = d.broker.quota("vendor", rate="100/min"), data.far_ms(d.engine)
    seqs = data.put(d.engine, "calls", count)
    data.insert(
        d.engine, "rate_usage", seqs, grp=QUOTA_GROUP, expires=far, deliveries=1, **data.WINDOW
    )
    yield
    vendor.set(key="acme", concurrency=2)
    vendor.hold("1h")
    vendor.hold(0)
    vendor.reset(key="acme")
    d.run("61s")


@workload
def result_expiry(d, count):
    d.broker.queue("results", retain="1s").stats()
    seqs = data.results(d.engine, "results", count, ttl_s=1, keys=["dedup_key"])
    data.journals(d.engine, seqs, failed_in_s=0)
    now = d.engine.now_ms()
    group = d.engine.group(d.engine.queue("results")).id
    data.insert(d.engine, "rate_usage", seqs, grp=group, expires=now, deliveries=1, **data.WINDOW)
    data.insert(
        d.engine, "rate_usage", seqs, grp=QUOTA_GROUP, expires=now, deliveries=1, **data.WINDOW
    )
    data.insert(d.engine, "sink", seqs, name="'sink-'||n", expires=now, **data.SINK)
    yield
    drain(d, "msg", "job", "job_step", "dedup", "rate_usage", "sink")
    d.run("8d")
    drain(d, "job_failure", "expired_job", "job_log")


@workload
def purged_workflows(d, count):
    data.journals(d.engine, data.put(d.engine, JOBS, count, available_at_ms=data.far_ms(d.engine)))
    yield
    d.broker.queue(JOBS).purge()
    drain(d, "job_step", "job_wait", "job_signal")


@workload
def lease_expiry(d, count):
    data.put(d.engine, "leased", count)
    data.claim(d.engine, "leased", count)
    yield
    d.run("31s", "1s")
    assert d.broker.queue("leased").group().stats().leased == 0
    d.broker.queue("leased").purge()


@workload
def seek(d, count):
    queue = d.broker.queue("replayed", retain="100d")
    seqs = data.settled(d.engine, "replayed", count)
    yield
    d.engine.admin.seek("replayed", "default", seqs[0])
    queue.delete()


@workload
def offsets(d, count):
    d.broker.queue("read", retain="1s").stats()
    d.engine.admin.feed_register("read", "reader")
    seqs = data.put(d.engine, "read", count)
    yield
    d.engine.admin.feed_commit("read", "reader", seqs[-1])
    drain(d, "msg")


@workload
def takeover(d, count):
    data.put(d.engine, "held", count)
    data.claim(d.engine, "held", count)
    d.kill()
    yield
    d.start()
    d.run("7s")


@workload
def queues(d, count):
    for number in range(count // 5):
        data.put(d.engine, f"queue-{number}", 1)
    yield
    d.run("61s", "61s")
    d.engine.admin.set_queue_defaults({"max_crashes": 4})


@workload
def staged_chunks(d, count):
    chunk = {"queue": d.engine.queue("sink").id, "token": "'task'", "number": "n", "messages": 1}
    chunk |= {"size": 1, "at": d.engine.now_ms(), "crc": 0, "chunk": data.blob(d.engine)}
    for sink in ("'aborted'", "'forgotten'"):
        data.insert(d.engine, "stage", range(count), sink=sink, **chunk)
    yield
    d.engine.admin.stage_abort("aborted")
    d.run("25h")
    drain(d, "stage")


@workload
def schedules(d, count):
    job = d.broker.job(print, queue=JOBS)
    d.broker.queue(JOBS).pause()
    for number in range(count // 5):
        d.broker.jobs.set_schedule(f"schedule-{number}", job, every="1h")
    yield
    d.run("1h")
    assert d.count("msg") == count // 5


@workload
def deadlines(d, count):
    seqs = data.put(d.engine, JOBS, count, available_at_ms=data.far_ms(d.engine))
    data.open_waits(d.engine, seqs, d.engine.now_ms() + 1000)
    d.stop()
    d.start()
    yield
    d.run("2s")
    assert d.query("SELECT count(*) FROM job_wait WHERE state='open'") == [(0,)]


@workload
def descendants(d, count):
    child = d.broker.job(print, queue="children").using(delay="30d")

    @d.broker.job(queue=JOBS)
    def parent() -> None:
        embedq.gather("children", [child.call() for _ in range(count)])

    handle = parent.enqueue()
    d.run()
    yield
    handle.cancel()
    drain(d, "msg")
