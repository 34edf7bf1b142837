"""Small workloads that together run every kind of writer task and operation.

Each is a generator. The unrelated data is stored at its `yield`, so that it lies between the rows
that the workload has stored before and those that it stores afterwards.
"""

import asyncio
import logging
from contextlib import suppress
from types import SimpleNamespace

from msgspec.structs import replace

import embedq
from embedq.broker.claims.claim import ClaimTask, ReleaseAbandonedTask
from embedq.broker.claims.leases import RecoveredLeases
from embedq.broker.claims.prefetched import MemoryProgress
from embedq.broker.claims.successors import KeyHead
from embedq.broker.core import BarrierTask, ExclusiveOpsTask, StoreOnlyTask
from embedq.broker.dispositions import ACK, RELEASED, RELEASED_TO_TAIL, Nack, Released
from embedq.broker.engine import Engine
from embedq.broker.puts.encoding import row_from_draft
from embedq.broker.puts.put import RowsPut
from embedq.broker.puts.staging import PlainBodies, encode_messages
from embedq.broker.recovery import call_records, idempotence
from embedq.broker.recovery.lease_recovery import PresentedLease, ReissueTask, left_open
from embedq.broker.settlement.acks import DropLeasesTask, ReleaseUnstartedTask
from embedq.broker.settlement.imported import Family, ImportedJob, ImportedLetter
from embedq.broker.settlement.settle import Settlement
from embedq.envelope.lifecycle import Reason
from embedq.ipc.host import progress_recovery, requests
from embedq.ipc.progress.table import Progress
from embedq.message import Draft, ErrorInfo
from embedq.storage import ops
from embedq.storage.ops.prefetch import SetStarted, Withhold
from embedq.storage.ops.recovery import MarkVerified
from embedq.storage.ops.timeline import SaveInterruptedSteps
from embedq.storage.read import exported_journals
from embedq.storage.read.outbox import OutboxMessage, OutboxStatus
from embedq.storage.sqlite import boot_checksum
from embedq.storage.staged import Part
from tests.growth import data

#: The queue of all jobs, which also has unrelated delayed calls and results.
JOBS = "jobs"
CHUNK = encode_messages(PlainBodies(0, [b"", b""]))
SCENARIOS = []


def scenario(function):
    SCENARIOS.append(function)
    return function


def declare(broker):  # noqa: C901
    """Declare the jobs of the scenarios, and return them by name."""
    app = SimpleNamespace()
    twice = embedq.RetryPolicy(max_attempts=2, base="1s", jitter="none")

    def job(function=None, **options):
        if function is None:
            return lambda function: job(function, **options)
        options = {"queue": JOBS, "retain": "1d", "job_logs": "INFO", "retry": twice} | options
        declared = broker.job(function, name=function.__name__, **options)
        setattr(app, function.__name__, declared)
        return declared

    @job
    def echo(value: int = 0) -> int:
        return value

    @job(
        rate="100/min",
        rate_per_key="10/min",
        limit_key=str,
        queue="limited",
        quota=broker.quota("vendor", rate="100/min", rate_per_key="10/min"),
    )
    def limited(value: int) -> None: ...

    @job
    def failing(value: int = 0) -> None:
        logging.getLogger("shop").warning("failing")
        embedq.current_job().progress(1, 2)
        embedq.step("first", str, value)
        embedq.step("second", int, "not a number")

    @failing.on_failure
    @job
    def notify(job) -> None: ...

    @job(retry=embedq.RetryPolicy(max_attempts=1))
    def expiring() -> None:
        embedq.wait_for("paid", timeout="1s")

    @job
    def refused() -> None:
        raise ConnectionError

    @job
    def impatient(*, is_first: bool = True) -> None:
        if is_first:
            successor = impatient.using(unique_key="refresh", debounce=0).enqueue(is_first=False)
            with suppress(TimeoutError):
                successor.result(0)

    @job(at_most_once=True, retry=None)
    def workflow(*, is_first: bool = True) -> None:
        embedq.gather("children", [echo.call(1), failing.call()], return_exceptions=True)
        embedq.step("after the failure", str)
        with suppress(ValueError):
            embedq.step.using(retry=embedq.RetryPolicy(2, base="1h"))("retried", int, "x")
        embedq.step("after the error", str)
        embedq.sleep("pause", "1s")
        if is_first:
            embedq.continue_as(workflow.call(is_first=False))

    @job
    def waiting() -> None:
        embedq.wait_for("paid")

    @job
    def parent() -> None:
        try:
            embedq.gather("children", [waiting.call(), waiting.call()])
        finally:
            embedq.step("release", str)

    @job
    async def concurrent() -> None:
        logging.getLogger("shop").warning("attempt %s", embedq.current_job().attempt)
        never = asyncio.create_task(embedq.await_for("never"))
        await asyncio.gather(embedq.asleep("short", "1s"), embedq.asleep("long", "2s"))
        never.cancel()
        await embedq.asleep("last", "1s")

    return app


def add_unrelated_data(deployment, count):
    """Store about `count` rows in each table. None of them expires during the scenarios."""
    engine, broker = deployment.engine, deployment.broker
    far = data.far_ms(engine)
    broker.queue("history", retain=data.FAR_S).stats()
    data.settled(engine, "history", count, keys=["dedup_key"], dedup_window_ms=data.FAR_S * 1000)
    data.put(engine, "backlog", count, keys=["ordering_key"], priority=1, expires_at_ms=far)
    data.retrying(engine, "retries", count)
    data.dead_letters(engine, "failed", count)
    finished = data.results(engine, "finished", count)
    data.journals(engine, finished)
    data.insert(engine, "job_child", finished, wait="-n", position=0, seq="n", state="'failed'")
    data.insert(engine, "outbox_key", finished, key="'row-'||n", seq="n", outbox="'other'")
    data.insert(engine, "job_key", finished, seq="n", queue=0, key="'key-'||n")
    group = engine.group(engine.queue("finished")).id
    data.insert(
        engine, "rate_usage", finished, grp=group, expires=far, deliveries=1, **data.WINDOW
    )
    data.insert(engine, "quota", finished, name="'other'", key="'\"'||n||'\"'", overrides="'{}'")
    data.insert(engine, "session", finished, id="n+1000000", name="'worker'", epoch=1, opened=0)
    delayed = data.put(engine, JOBS, count, available_at_ms=far)
    data.open_waits(engine, delayed, far)
    data.insert(engine, "sink", finished, name="'sink-'||n", expires=far, **data.SINK)


def _around(d, name, **options):
    """Put three messages before the unrelated data, and three after it."""
    queue = d.broker.queue(name, **options)
    queue.group(start="beginning")
    receipts = queue.put_many([b""] * 3)
    yield
    return queue, [*receipts, *queue.put_many([b""] * 3)]


@scenario
def puts(d):
    engine = d.engine
    plain, dropping = (
        engine.queue("puts"),
        d.broker.queue("drop", max_length=2, when_full="drop_oldest"),
    )
    dropping.put(b"")
    yield
    engine.put(plain, b"")
    asyncio.run(Engine.aput(engine, plain, b""))
    d.broker.queue("puts").put(b"", dedup_key="key", ordering_key="key", priority=1, ttl="30d")
    d.engine.admin.extend_dedup_keys("puts", [("key", 1 << 50)])
    for key in ("file:a:1", "file:a:2"):
        d.broker.queue("puts").put(b"", dedup_key=key)
    d.engine.admin.keep_latest_file_keys("puts", [("file:a:1", "a", ""), ("file:b:1", "b", "")])
    seq = d.broker.queue("puts").put(b"", dedup_key="file:c:1").seq
    d.engine.admin.rename_file_keys("puts", [("file:c:1", seq, "file:c:1:0")])
    d.broker.queue("bounded", max_length=5).put(b"")
    dropping.put_many([b"", b""])
    d.broker.queue("unique", max_length=1).stats()
    for _ in range(2):  # the second put looks for the holder of its key in a full queue
        call = Draft(b"", unique_key="key", unique_until_start=True)
        engine.put_drafts(engine.queue("unique"), [call])
    for other in ("bounded", "drop"):
        engine.put_batches([(plain, [Draft(b"")]), (engine.queue(other), [Draft(b"")])])


@scenario
def settlements(d):
    engine = d.engine
    yield from _around(d, "settle", retain="1d", max_attempts=20)
    group = engine.group(engine.queue("settle"))
    for how in (RELEASED, RELEASED_TO_TAIL, Nack(tail=True), Nack(data.ERROR)):
        engine.settle([(lease, how) for lease in engine.claim(group, 6)])
    engine.settle([(lease, Released(delay_s=1)) for lease in engine.claim(group, 1)])
    leases = engine.claim(group, 5)
    engine.ack(*leases[:2])
    engine.reject(leases[2])
    d.run("31s", "1s")  # the other leases expire
    engine.settle([(lease, ACK) for lease in engine.claim(group, 6)])


@scenario
def single_messages(d):
    yield from _around(d, "single")
    group = d.engine.group(d.engine.queue("single"))
    for _ in range(6):
        d.engine.settle([(*Engine.wait_claim(d.engine, group, timeout=0), ACK)])


@scenario
def next_prefetch(d):
    engine = d.engine
    yield from _around(d, "prefetch")
    group = engine.group(engine.queue("prefetch"))
    pairs = [(lease, ACK) for lease in data.claim(engine, "prefetch", 2)]
    engine.release(engine.settle_and_claim(group, pairs, 2, prefetch=MemoryProgress()).leases)


@scenario
def abandoned_claims(d):
    engine = d.engine
    yield from _around(d, "abandon")
    group = engine.group(engine.queue("abandon"))
    engine.release(data.claim(engine, "abandon", 6))  # loads the ready index
    claim = ClaimTask(engine, group, 5, 30.0, None)
    engine.writer.run(claim)
    engine.writer.run(
        ExclusiveOpsTask([Withhold(group.id, [claim.leases[0].seq], 0, 0, keys=True)])
    )
    engine.writer.run(BarrierTask([ReleaseAbandonedTask(engine, group, claim)]))
    engine.writer.run(ReleaseUnstartedTask(engine, group, data.claim(engine, "abandon", 2)))
    engine.writer.run(DropLeasesTask(engine, group, data.claim(engine, "abandon", 1)))


@scenario
def successors(d):
    engine = d.engine
    data.put(engine, "ordered", 2, ordering_key="key")
    yield
    data.put(engine, "ordered", 2, ordering_key="key")
    (head,) = data.claim(engine, "ordered", 1)
    claimed = engine.admin.claim_successors(
        "ordered", "default", [KeyHead(head.seq, head.counter, 0)], 3
    )
    tokens = [{message.seq: token} for token, message in claimed]
    engine.admin.settle_successors("ordered", "default", tokens[0], tokens[1] | tokens[2])
    tails = [(head.seq, head.counter, 2)]
    leased = engine.settle_and_claim(head.group, (), 2, timeout=0, tails=tails).leases
    engine.release(leased[:1])
    engine.ack(head)


@scenario
def administration(d):
    queue, receipts = yield from _around(d, "admin")
    queue.pause()
    queue.resume()
    queue.cancel(receipts[0].id)
    queue.group().settle_by_id(receipts[1].id)
    d.engine.admin.set_expiry("admin", receipts[2].seq, d.engine.now_ms() + 1000)
    d.run("2s")
    d.engine.admin.set_queue_defaults({"max_crashes": 4})
    d.engine.admin.redaction_add([("name", "password")])
    d.engine.admin.redaction_clear()
    d.engine.admin.sign_out_add("1-a", 1, 0)
    queue.purge()


@scenario
def groups(d):
    queue, receipts = yield from _around(d, "groups", retain="1d")
    queue.settle(queue.get_many(6))
    d.engine.admin.seek("groups", "default", receipts[0].seq)
    queue.group("late", start="beginning").purge()
    queue.group("late").remove()
    queue.settle(queue.get_many(6))


@scenario
def later_group(d):
    queue, _ = yield from _around(d, "later", retain="1d")
    queue.settle(queue.get_many(6)[1::2])
    d.engine.admin.imply_group("later", "late")
    assert len(queue.get_many(9, group="late", auto_ack=True)) == 3


@scenario
def expiry_without_group(d):
    d.broker.queue("ungrouped").put(b"", ttl="1s")
    yield
    d.run("2s")


@scenario
def group_removal(d):
    queue, _ = yield from _around(d, "removal")
    queue.group("other", start="beginning")
    queue.settle(queue.get_many(6))
    queue.group("other").remove()


@scenario
def last_group_removal(d):
    queue, _ = yield from _around(d, "last_removal", retain="1d")
    queue.settle(queue.get_many(3))
    queue.group("default").remove()


@scenario
def deletion(d):
    data.results(d.engine, "deleted", 2, keys=["dedup_key"])
    queue, _ = yield from _around(d, "deleted", retain="1d")
    queue.get(timeout=0).reject()
    queue.delete()


@scenario
def dead_letters(d):
    queue, _ = yield from _around(d, "dead")
    queue.settle(queue.get_many(6), "reject")
    letter = ImportedLetter(
        message=Draft(b"", dedup_key="key"),
        group="default",
        reason=Reason.REJECTED,
        detail="",
        moved_by="",
        put_at=0,
        died_at=0,
        attempts=1,
        error=None,
    )
    d.engine.admin.import_dead_letters("dead", [letter, replace(letter, group="imported")])
    queue.group("imported", start="end")
    queue.dead.redrive(all=True, limit=4)
    queue.dead.purge(all=True)


@scenario
def imported_jobs(d):
    d.engine.declare("imported", {})
    d.engine.admin.job_register("imported")
    yield
    child = exported_journals.Child(0, 2, True, None, 0, b"")
    wait = exported_journals.Wait(
        "all", "gather", "open", 0, None, None, 1, 0, 0, "", 0, 0, None, None, 0, None, None, None
    )
    journals = [
        exported_journals.Journal(1, waits=[wait], children={"all": [child]}, adopted=[3]),
        exported_journals.Journal(2),
        exported_journals.Journal(3),
    ]
    jobs = [ImportedJob("imported", Draft(b'{"job":"a"}'), None, each) for each in journals]
    d.engine.admin.import_jobs([Family(jobs)])


@scenario
def offset_groups(d):
    queue = d.broker.queue("offsets", retain="1s")
    d.engine.admin.feed_register("offsets", "reader")
    queue.put(b"")
    yield
    d.engine.admin.feed_register("puts", "reader")
    d.engine.admin.feed_commit("offsets", "reader", queue.put(b"").seq)
    d.run("2s")


@scenario
def staging(d):
    admin = d.engine.admin
    d.engine.queue("sink")
    for sink in ("published", "aborted", "forgotten"):
        admin.stage_put("sink", sink, "token", 0, CHUNK)
    yield
    admin.stage_publish("sink", "published", 1, [Part("token", 1, 2)])
    admin.put_through("sink", "token", 0, CHUNK)
    admin.stage_abort("aborted")


@scenario
def outbox(d):
    admin = d.engine.admin
    yield
    call = Draft(d.app.echo.encode((), {}), headers={"name": "value"})
    d.engine.queue("relayed")
    generation = admin.outbox_generation()
    admin.outbox_put("main", generation, "relayed", [OutboxMessage("a", Draft(b""), False)])
    admin.outbox_put("main", generation, JOBS, [OutboxMessage("b", call, True)])
    admin.outbox_cancel("main", generation, JOBS, OutboxMessage("c", call, True))
    admin.outbox_release(["a", "b", "c"])
    admin.outbox_report(OutboxStatus("main", d.engine.now_ms()))


@scenario
def client_requests(d):
    engine = d.engine
    queue, _ = yield from _around(d, "client")
    state, now = engine.queue("client"), engine.now_ms()
    opened = ops.OpenSession("client", now, bytes(16), awaited=True, parent=engine.session)
    engine.writer.run(ExclusiveOpsTask([opened]))
    log = idempotence.RequestLog(opened.id)
    plain = idempotence.IdempotentPuts(engine)
    plain.add(log, 1, state, 0, [b""])
    engine.writer.run(plain)
    for n, kind in enumerate(
        [idempotence.IdempotentRowsPut, idempotence.ExclusiveIdempotentRowsPut], 2
    ):
        engine.writer.run(
            kind(RowsPut(engine, state, [row_from_draft(Draft(b""), now)], now), log, n)
        )
    settlement = Settlement(engine, [(*data.claim(engine, "client", 1), ACK)])
    session = type("Session", (), {"request_log": log})()
    engine.writer.run(
        requests._RecordedSettlements([requests._SettleRequest(session, 4, [], [], settlement)])
    )
    token = call_records.current_call.set(call_records.RecordedCall(lambda: log, 5))
    try:
        queue.purge()
    finally:
        call_records.current_call.reset(token)
    for op in (
        ops.StopAwaiting(opened.id),
        ops.UnlinkParent(opened.id),
        ops.CloseSession(opened.id),
        ops.RemoveSessions([opened.id]),
    ):
        engine.writer.run(ExclusiveOpsTask([op]))


@scenario
def quotas(d):
    vendor = d.broker.quota("vendor")
    vendor.hold("1h", key="1")
    yield
    vendor.set(rate="50/s")
    vendor.set(key="1", concurrency=2)
    vendor.hold("1s")
    handle = d.app.limited.enqueue(1)
    vendor.hold(0, key="1")
    d.run("2s")
    handle.result(0)
    vendor.reset(key="1")


@scenario
def batches(d):
    late = d.app.echo.using(delay="1d")
    failed = d.broker.jobs.enqueue_batch([late.call(), d.app.echo.call()])
    (call,) = d.broker.jobs.list(parent=failed.id, state="delayed")
    d.broker.jobs.cancel([call.id])
    d.run()
    yield
    failed.redrive()
    batch = d.broker.jobs.enqueue_batch([d.app.echo.call(), d.app.limited.call(1)])
    d.engine.admin.limit_keys_exchange("limited", "default", {1: ("key", 1)})
    d.run()
    d.engine.maintenance.run_batches()
    batch.result(0)


@scenario
def jobs(d):
    app = d.app
    delayed = [app.echo.using(delay="1d", unique_key=f"key-{n}").enqueue() for n in range(2)]
    yield
    delayed[0].run_now()
    delayed[1].cancel()
    d.broker.jobs.enqueue_many([app.echo.call(), app.limited.call(1), app.limited.call(2)])
    d.engine.admin.job_save_signatures({"other": ["value"]})
    d.engine.admin.job_save_default_queues({"other": "jobs"})
    d.engine.admin.job_save_members({"jobs": {"other": True}})
    d.engine.admin.job_save_priorities({"other": 7})
    d.engine.admin.job_register("puts")
    d.run()
    d.engine.admin.set_limits("limited", "default", [])
    d.engine.admin.set_attempt_limits("limited", "default", 9, {}, is_renewal=False)


@scenario
def streams(d):
    admin = d.engine.admin
    yield
    admin.stream_declare("totals")
    admin.stream_list()
    admin.stream_control("totals", "remove")


@scenario
def failures(d):
    handle = d.app.failing.using(unique_key="failing").enqueue()
    d.run()
    yield
    d.app.echo.using(priority=1).enqueue()
    d.sandbox.crash(JOBS)
    d.run("2s")
    d.broker.jobs.redrive([handle.id])
    d.run()
    seq = d.engine.seq_of(handle.status().id)
    d.engine.admin.job_save_late_step(seq, 1, "late", b"1")
    interrupted = SaveInterruptedSteps(seq, 1, {"slow": 0}, 1, ErrorInfo("timed_out", ""))
    d.engine.writer.run(StoreOnlyTask(interrupted))
    d.run("2s")
    d.broker.queue(JOBS).dead.purge(all=True)
    d.broker.job(print).on_failure(d.app.notify)


@scenario
def debouncing(d):
    debounced = d.app.refused.using(unique_key="refresh", debounce="100ms")
    debounced.enqueue()
    yield
    debounced.enqueue()
    d.run("200ms")
    debounced.enqueue()  # supersedes the call that waits for its retry
    d.run("3s")
    for _ in range(4):  # the second call fails early, and the third is superseded
        debounced.using(max_attempts=2, debounce=0).enqueue()
        d.sandbox.run_until_idle()
    d.run("3s")
    d.app.impatient.using(unique_key="refresh", debounce=0).enqueue()
    d.run()


@scenario
def workflows(d):
    app = d.app
    signalled, cancelled, compensated = (
        app.waiting.enqueue(),
        app.parent.enqueue(),
        app.parent.enqueue(),
    )
    d.run()
    yield
    signalled.signal("paid")
    signalled.signal("shipped", dedup_key="event")
    cancelled.cancel()
    compensated.cancel(cleanup=True)
    handle = app.workflow.enqueue()
    app.concurrent.enqueue()
    app.expiring.enqueue()
    for _ in range(2):
        d.run("3s")
        handle.run_now()
    d.run("3s")
    assert handle.status().state == "succeeded"


@scenario
def schedules(d):
    jobs = d.broker.jobs
    jobs.set_schedule("report", d.app.echo, every="1h", overlap="skip")
    yield
    jobs.run_schedule("report")
    jobs.backfill_schedule("report", 0, 3600)
    d.run("1h")
    jobs.pause_schedule("report")
    jobs.remove_schedule("report")


@scenario
def delayed_messages(d):
    d.broker.queue("delayed").group()
    yield
    data.put(d.engine, "delayed", 120, available_at_ms=data.far_ms(d.engine))
    d.run("61s")


@scenario
def maintenance(d):
    yield
    d.run("61s", "61s", "2d", "61s", "8d", "61s", "61s")


@scenario
def takeover(d):
    yield from _around(d, "takeover")
    data.claim(d.engine, "takeover", 6)
    d.kill()
    d.start()
    engine = d.engine
    rows = left_open(engine)
    session = rows[0].session
    presented = [PresentedLease(rows[0].group, rows[0].seq, rows[0].counter)]
    engine.writer.run(ReissueTask(engine, RecoveredLeases({}), session, rows[0].epoch, presented))
    started = SetStarted(rows[1].group, rows[1].seq, rows[1].attempt, engine.now_ms())
    engine.writer.run(ExclusiveOpsTask([started, MarkVerified(boot_checksum())]))
    progress = {session: {rows[1].counter: Progress.DONE, rows[2].counter: Progress.FAILED}}
    engine.writer.run(
        progress_recovery._RecoverProgress(engine, rows[1:4], progress, {}, {}, set())
    )
    engine.maintenance.recount()
    d.run("7s", "61s")
    d.stop()
