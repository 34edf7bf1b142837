"""A call that is resent to the next host does not take effect a second time."""

from contextlib import closing

import pytest

from embedq.broker.claims.successors import KeyHead
from embedq.broker.dispositions import Nack
from embedq.broker.jobs import run_now
from embedq.broker.jobs.bounds import UNBOUNDED
from embedq.broker.jobs.suspension import Children, Opening, WaitRequest
from embedq.broker.limits.options import DeliveryLimit
from embedq.broker.maintenance import purge
from embedq.broker.recovery import idempotence
from embedq.broker.recovery.idempotence import RequestLog
from embedq.broker.settlement.imported import Family, ImportedJob, ImportedLetter
from embedq.envelope.lifecycle import Reason
from embedq.errors import StoreBusy
from embedq.ipc import protocol
from embedq.ipc.rpc import is_recorded, method_specs
from embedq.message import Draft, ErrorInfo
from embedq.storage.ops import decode_put_results
from embedq.storage.read.batches import BATCH_JOB, BatchArguments, BatchBody
from embedq.storage.read.exported_journals import Journal
from embedq.storage.read.failure_handlers import FailureHandler
from embedq.storage.read.job_logs import LogChunk, LogLine, encode_lines
from embedq.storage.read.jobs import JobProgress
from embedq.storage.read.journal import Cause, StepError, StoredCode
from embedq.storage.read.outbox import OutboxMessage, OutboxStatus
from embedq.storage.read.streams import StreamRecord
from embedq.storage.read.timeline import StepFailure
from embedq.storage.staged import Part
from tests.ipc.hosts import Hosts
from tests.ipc.resending import CALL, CHUNK, Resender, definition

# fmt: off
READS = {
    "consumer_metrics", "dead_count", "dead_letter", "dead_page", "dead_rows", "deliveries",
    "feed_first_since", "feed_nth_after", "feed_part", "feed_survey",
    "group_stats", "info", "job_backlog", "job_blockers", "job_child_results", "job_ended_waits",
    "job_first_seq", "job_get", "job_history", "job_journal", "job_list", "job_logs", "job_queues",
    "job_reopenable", "job_scan", "job_signatures", "job_stats", "job_step_error",
    "job_step_result", "job_outline", "job_timeline", "job_totals", "job_wait", "leased",
    "job_watch", "limit_keys_wait", "limits", "message_page", "messages",
    "newest_batch", "outbox_generation", "outbox_job", "outbox_keys", "outbox_reports", "peek",
    "position", "process_activity", "processes", "queue_history", "queue_stats", "queues",
    "redaction_rules", "schedule_get", "schedule_list", "stats", "stored_counts", "wait_idle",
    "batch_origin", "job_default_queues", "listener_totals", "put_blockers", "rate_delays",
    "stream_list", "job_batch_results", "quota_list", "job_placement",
}
#: These change the host's memory, so the next host must run them.
IN_MEMORY = {
    "limit_keys_exchange", "report_metrics", "report_process",
    "schedule_withdraw", "job_renew_failure_handlers", "exchange_subscribers",
    "set_attempt_limits", "job_report_waiting", "report_timeout", "job_report_write",
    "take_write_turn", "job_report_steps",
}
NEVER_RESENT = {
    "cancel", "delete_queue", "purge_dead", "redrive", "redrive_edited", "settle_by_id",
}
# fmt: on

ORDERS = ("orders", "default")
STEP_FAILURE = StepFailure("step", 1, 0, ErrorInfo("ValueError"))
RULE = ("key", "password")
LIMIT = DeliveryLimit(concurrency_per_key=1)
CHILD = Children([("jobs", Draft(b""))], [0], [CALL])
GATHER = WaitRequest("all", "gather", total=1)
OUTBOX_ROW = OutboxMessage("key", Draft(CALL), is_job=True)
BATCH = ("orders", "sink", 1, [Part("task", 1, 1)])
LETTER = ImportedLetter(
    message=Draft(b"1", dedup_key="old"),
    group=None,
    reason=Reason.REJECTED,
    detail="",
    moved_by="",
    put_at=1,
    died_at=2,
    attempts=1,
    error=None,
)


def scheduled(r):
    return r.admin.schedule_set("s", definition()).name


def declared(r):
    r.admin.schedule_declare("s", definition(), 1, None)
    return "s"


def staged(r):
    r.admin.stage_put("orders", "sink", "task", 0, CHUNK)


def acked(r):
    r.admin.declare("log", {"retain_ms": 3_600_000})
    r.admin.group("log", "default")
    arguments = "log", "default", r.put(queue="log")
    r.admin.settle_by_id(*arguments, "ack")
    return arguments


def fail_for_an_hour(r, call):
    engine = r.hosts.engine
    (lease,) = engine.wait_claim(engine.group(engine.queues["jobs"]), timeout=20)
    assert [lease.seq] == call[0]
    engine.settle([(lease, Nack(None, 3600))])


def continue_job(r, call):
    """Receive the signal and empty the journal, so the next run could receive it again."""
    engine = r.hosts.engine
    (lease,) = engine.wait_claim(engine.group(engine.queues["jobs"]), timeout=20)
    r.admin.job_enter_wait("jobs", call[0], lease.counter, WaitRequest("go", "signal"))
    r.admin.job_continue("jobs", call[0], lease.counter, CALL, {})


def batch_of_one(_):
    body = BatchBody(BATCH_JOB, BatchArguments({"job": 1}), 1000, [])
    return [body, Children([("jobs", Draft(b""))], [0], [CALL])]


def successors(r):
    _, seq, token = r.running_job(ordering_key="k")
    r.put(queue="jobs", ordering_key="k")
    return "jobs", "default", [KeyHead(seq, token, 0)], 1


def claimed_successor(r):
    ((token, message),) = r.admin.claim_successors(*successors(r))
    return "jobs", "default", {message.seq: token}, {}


def failed_attempt(r):
    engine, seq = r.hosts.engine, r.put(queue="jobs")
    fail_for_an_hour(r, [[seq]])
    assert engine.admin.job_get(seq).state == "retrying"
    return seq


def failed_step(r):
    job = r.running_job()
    r.admin.job_save_step_errors(*job, [StepError("step", 1, "caught", b"e")])
    return [*job, [("step", 1)]]


def log_chunk(r):
    _, seq, token = r.running_job()
    return [(seq, LogChunk(1, token, 0, 1, encode_lines([LogLine(1, "INFO", "app", "text")])))]


def awaited_successor(r):
    options = {"unique_key": "doc", "unique_until_start": True, "max_delay_ms": 0}
    return [*r.running_job(**options), r.put(queue="jobs", **options)]


def stream(r):
    r.admin.declare("@stream:s", {})
    r.admin.group("@stream:s", "default")
    r.admin.stream_declare("s")
    return "s"


def offset_group(r):
    r.admin.feed_register("orders", "spark")
    return "orders", "spark"


#: For each method: a function that returns its arguments, and one that then reverses its effect.
RECORDED = {
    "purge": (lambda r: (r.put(3), ["orders"])[1], lambda r, _: r.put(2)),
    "declare": (
        lambda _: ["jobs", {"max_attempts": 2}],
        lambda r, _: r.admin.declare("jobs", {"max_attempts": 3}),
    ),
    "job_enqueue_batch": (batch_of_one, lambda r, call: r.admin.job_enqueue_batch(*call)),
    "job_run_now": (lambda r: [[r.delayed_job()]], fail_for_an_hour),
    "job_signal": (lambda r: [r.put(queue="jobs"), "go", b"1"], continue_job),
    "pause": (lambda _: ["orders", True], lambda r, _: r.admin.pause("orders", paused=False)),
    "quota_hold": (
        lambda _: ["vendor", None, 3600.0],
        lambda r, _: r.admin.quota_hold("vendor", None, 0),
    ),
    "quota_reset": (
        lambda _: ["vendor", "acme", []],
        lambda r, _: r.admin.quota_set("vendor", "acme", {"concurrency": 2}),
    ),
    "quota_set": (
        lambda _: ["vendor", None, {"rate": "5/s"}],
        lambda r, _: r.admin.quota_set("vendor", None, {"rate": "6/s"}),
    ),
    "redaction_add": (lambda _: [[RULE]], lambda r, _: r.admin.redaction_clear()),
    "redaction_clear": (lambda _: [], lambda r, _: r.admin.redaction_add([RULE])),
    "remove_group": (lambda _: ORDERS, lambda r, _: r.admin.group(*ORDERS)),
    "schedule_backfill": (
        lambda r: [scheduled(r), 0, 10**11],
        lambda r, call: r.admin.schedule_backfill(*call),
    ),
    "schedule_pause": (
        lambda r: [scheduled(r), True],
        lambda r, _: r.admin.schedule_pause("s", paused=False),
    ),
    "schedule_remove": (lambda r: [scheduled(r)], lambda r, _: scheduled(r)),
    "schedule_run": (
        lambda r: [scheduled(r), "first"],
        lambda r, _: r.admin.schedule_run("s", "second"),
    ),
    "schedule_set": (lambda _: ["s", definition()], lambda r, _: r.admin.schedule_remove("s")),
    "seek": (acked, lambda r, call: r.admin.settle_by_id(*call, "ack")),
    "set_expiry": (
        lambda r: ["orders", r.put(), 1 << 50],
        lambda r, call: r.admin.set_expiry("orders", call[1], None),
    ),
    "set_limits": (lambda _: [*ORDERS, [LIMIT]], lambda r, _: r.admin.set_limits(*ORDERS, [])),
    "set_queue_defaults": (
        lambda _: [{"max_crashes": 7}],
        lambda r, _: r.admin.set_queue_defaults({"max_crashes": 8}),
    ),
    "stage_abort": (lambda r: staged(r) or ["sink"], lambda r, _: staged(r)),
    "stream_control": (
        lambda r: [stream(r), "pause"],
        lambda r, _: r.admin.stream_control("s", "resume"),
    ),
    "stream_declare": (lambda _: ["s"], lambda r, _: r.admin.stream_control("s", "remove")),
}
#: These declare what a running process needs, or report its state. The last call prevails.
DECLARATIONS = {
    "declare_group": lambda _: ["orders", "audit", "auto"],
    "imply_group": lambda _: ["orders", "audit"],
    "feed_register": lambda r: ["orders", "spark", r.put(), None],
    "group": lambda _: ["orders", "audit", "end"],
    "job_register": lambda _: ["orders"],
    "job_save_failure_handlers": lambda _: [
        [FailureHandler("work", "alert", "app", "jobs", Draft(CALL))],
        ["app"],
    ],
    "job_save_default_queues": lambda _: [{"work": "jobs"}],
    "job_save_members": lambda _: [{"jobs": {"work": True}}],
    "job_save_priorities": lambda _: [{"work": 7}],
    "job_save_signatures": lambda _: [{"work": ["a"]}],
    "outbox_report": lambda _: [OutboxStatus("app", 1)],
    "quota_declare": lambda _: ["vendor", {"rate": "5/s"}],
    "schedule_declare": lambda _: ["s", definition(), 1, None],
    "schedule_renew": lambda r: [declared(r), definition(), 1],
}
#: A key, a position or a final state shows that the call has run.
KEYED = {
    "sign_out_add": lambda _: ["1-a", 1, 0],
    "extend_dedup_keys": lambda r: (
        r.put(dedup_key="k", dedup_window_ms=60_000) and ["orders", [("k", 1 << 50)]]
    ),
    "keep_latest_file_keys": lambda r: (
        r.put(dedup_key="old", dedup_window_ms=60_000) and ["orders", [("file:a:1", "old", "")]]
    ),
    "rename_file_keys": lambda r: [
        "orders",
        [("file:a:1", r.put(dedup_key="file:a:1", dedup_window_ms=60_000), "file:a:1:0")],
    ],
    "feed_commit": lambda r: [*offset_group(r), r.put()],
    "import_dead_letters": lambda _: ["orders", [LETTER]],
    "import_jobs": lambda _: [[Family([ImportedJob("orders", None, LETTER, Journal(1))])]],
    "job_cancel": lambda r: [r.delayed_job(), False],
    "job_save_late_step": lambda r: [failed_attempt(r), 1, "step", b"1"],
    "job_save_logs": lambda r: [log_chunk(r)],
    "outbox_cancel": lambda _: ["app", 0, "jobs", OUTBOX_ROW],
    "outbox_put": lambda _: ["app", 0, "jobs", [OUTBOX_ROW]],
    "outbox_release": lambda r: r.admin.outbox_put("app", 0, "jobs", [OUTBOX_ROW]) and [["key"]],
    "put_through": lambda _: ["orders", "task", 0, CHUNK],
    "schedule_run_due": lambda r: scheduled(r) and [],
    "schedule_tick": lambda r: [declared(r), 2, None, False],
    "stage_publish": lambda r: staged(r) or [*BATCH, "error", "query", "origin"],
    "stage_put": lambda _: ["orders", "sink", "task", 0, CHUNK],
    "stream_request_run": lambda r: [stream(r)],
}
#: Only the holder of a lease can make these, so no other process changes the same rows.
FENCED = {
    "claim_successors": successors,
    "job_continue": lambda r: [*r.running_job(), CALL, {}],
    "job_enter_wait": lambda r: [*r.running_job(), WaitRequest("none", "gather")],
    "job_fail_step": lambda r: [*r.running_job(), "step"],
    "job_finish_cleanup": lambda r: r.running_job(),
    "job_handle_step_errors": failed_step,
    "job_open_waits": lambda r: [*r.running_job(), [Opening(GATHER, CHILD)], [], False],
    "job_record_start": lambda r: [*r.running_job(), 7],
    "job_replace_code": lambda r: [*r.running_job(), StoredCode("python")],
    "job_withdraw_start": lambda r: [*r.running_job(), 7],
    "job_save_cause": lambda r: [*r.running_job(), Cause(1)],
    "job_save_observations": lambda r: [*r.running_job(), [], {"step": 1}],
    "job_save_progress": lambda r: [*r.running_job(), JobProgress(1)],
    "job_save_step": lambda r: [*r.running_job(), "step", b"1"],
    "job_save_step_errors": lambda r: [*r.running_job(), [StepError("step", 0, "caught", b"e")]],
    "job_save_step_failures": lambda r: [*r.running_job(), 1, [STEP_FAILURE]],
    "job_start_step": lambda r: [*r.running_job(), "step"],
    "job_report_wait": awaited_successor,
    "settle_successors": claimed_successor,
    "stream_claim": lambda r: [*r.running_job(), "checkpoint"],
    "stream_report": lambda r: [*r.running_job(), StreamRecord("s", phase="running")],
}
REPEATABLE = DECLARATIONS | KEYED | FENCED


@pytest.fixture
def resender(path):
    with closing(Hosts(path)) as hosts:
        yield Resender(hosts)


def frame(resender, method, arguments):
    names = list(method_specs()[method].signature.parameters)[1:]
    return resender.frame(method, **dict(zip(names, arguments, strict=False)))


def test_every_method_is_classified_once():
    """A new method that changes the store needs a record, unless a repetition has no effect."""
    kinds = [READS, IN_MEMORY, NEVER_RESENT, RECORDED, DECLARATIONS, KEYED, FENCED]
    specs = method_specs()
    assert sorted(name for kind in kinds for name in kind) == sorted(specs)
    assert {name for name, spec in specs.items() if not spec.idempotent} == NEVER_RESENT
    assert set(RECORDED) == set(filter(is_recorded, specs))


def check_recorded(resender, method, prepare, reverse):
    arguments = prepare(resender)
    call = frame(resender, method, arguments)
    first = resender.send(call)
    assert not isinstance(first, str)
    resender.peer.put(resender.hosts.queue.id, b"later", seen=call.n)  # passes the call
    reverse(resender, arguments)
    resender.change_host()
    before = resender.contents()
    second = resender.send(call)
    assert resender.contents() == before
    assert second == first or method in {"declare", "schedule_set"}  # which read the present state


@pytest.mark.parametrize("method", RECORDED)
def test_resent_call_does_not_undo_a_later_change(resender, method):
    check_recorded(resender, method, *RECORDED[method])


def test_resent_signal_with_a_key_does_not_undo_a_later_change(resender):
    prepare, reverse = RECORDED["job_signal"]
    check_recorded(resender, "job_signal", lambda r: [*prepare(r), "key"], reverse)


@pytest.mark.slow
@pytest.mark.parametrize(
    "method",
    [
        "purge",
        "job_run_now",
        "job_signal",
        "job_enqueue_batch",
        "quota_set",
        "schedule_backfill",
        "set_expiry",
        "stage_abort",
    ],
)
def test_postgres_records_the_result_in_the_same_commit(postgres_url, method):
    with closing(Hosts(postgres_url)) as hosts:
        check_recorded(Resender(hosts), method, *RECORDED[method])


def check_repeated(resender, method, arguments):
    """Check that a second execution changes nothing, and return its result."""
    call = frame(resender, method, arguments)
    assert not isinstance(resender.send(call), str)
    resender.put()
    resender.change_host()
    before = resender.contents()
    second = resender.send(call)
    assert resender.contents() == before
    return second


@pytest.mark.parametrize("method", REPEATABLE)
def test_second_execution_changes_nothing(resender, method):
    second = check_repeated(resender, method, REPEATABLE[method](resender))
    ends_lease = method in {"job_continue", "job_finish_cleanup"}
    assert second == "stale_lease" if ends_lease else not isinstance(second, str)


def test_second_suspension_changes_nothing(resender):
    arguments = [*resender.running_job(), [Opening(GATHER, CHILD)], [], True]
    assert check_repeated(resender, "job_open_waits", arguments) == "stale_lease"


def test_second_declaration_without_restore_changes_nothing(resender):
    arguments = ["s", definition(), 1, None, UNBOUNDED, False]
    assert not isinstance(check_repeated(resender, "schedule_declare", arguments), str)


def fail_commit(resender, monkeypatch, number):
    """Make a commit of the current host fail, which stops a call between two batches."""
    writer, tasks = resender.hosts.engine.writer, []
    run = writer.run

    def run_or_fail(task):
        tasks.append(task)
        if len(tasks) == number:
            raise StoreBusy("planted")
        run(task)

    monkeypatch.setattr(writer, "run", run_or_fail)


@pytest.mark.parametrize("group", [None, "default", "spark"])
def test_partial_purge_keeps_its_bound_and_count_across_two_hosts(resender, monkeypatch, group):
    monkeypatch.setattr(purge, "PURGE_BATCH", 2)
    monkeypatch.setattr("embedq.broker.batching.SCAN_ROWS", 2)
    offset_group(resender)
    resender.put(7)
    call = resender.frame("purge", "orders", group)
    for _ in range(2):
        fail_commit(resender, monkeypatch, 2)
        assert resender.send(call) == "store_busy"
        resender.put()
        resender.change_host()
    assert resender.send(call) == 7
    assert resender.admin.purge("orders", group) == 2


def test_partial_run_now_continues_after_its_last_batch(resender, monkeypatch):
    monkeypatch.setattr(run_now, "_BATCH_SIZE", 1)
    seqs = [resender.delayed_job(), resender.delayed_job()]
    call = resender.frame("job_run_now", seqs)
    fail_commit(resender, monkeypatch, 2)
    assert resender.send(call) == "store_busy"
    fail_for_an_hour(resender, [seqs[:1]])
    resender.change_host()
    assert resender.send(call) == seqs
    assert [resender.admin.job_get(seq).state for seq in seqs] == ["retrying", "queued"]


def test_call_that_has_failed_is_not_recorded_as_done(resender):
    call = resender.frame("schedule_pause", "missing", paused=True)
    assert resender.send(call) == "schedule_not_found"
    resender.change_host()
    assert resender.send(call) == "schedule_not_found"


def test_record_does_not_replace_the_result_of_a_put(resender):
    def put():
        resender.peer.send(request)
        return resender.peer.response_to(request.n)

    request = protocol.Put(resender.peer.n(), resender.hosts.queue.id, 0, [b"1"])
    first = put()
    resender.send(resender.frame("pause", "orders", paused=True))
    resender.change_host()
    assert put() == first


def test_records_are_limited_in_size_and_age(monkeypatch):
    log = RequestLog(1)
    for n in range(1, 1000):
        log.keep_record(n, [n])
    log.confirm(1000)
    stored = RequestLog(1, decode_put_results(log.save_op().encode()))
    assert (stored.results, stored.calls) == ({}, {n: [n] for n in range(871, 1000)})
    monkeypatch.setattr(idempotence, "_CALLS_KEPT_S", -1)
    log.keep_record(1001, [])
    log.confirm(1001)
    assert decode_put_results(log.save_op().encode()) == {}
