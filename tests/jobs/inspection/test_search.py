"""Searching, filtering and counting jobs, and their stored failures."""

import functools
import sqlite3
import subprocess
import sys
from contextlib import closing
from datetime import UTC, datetime

import msgspec
import pytest

import embedq
from embedq import Broker, ErrorInfo, InvalidOption, JobNotFound, RetryPolicy
from embedq.broker.batching import CleanupState, run_batches
from embedq.broker.core import StoreOnlyTask
from embedq.broker.dispositions import AckWithResult
from embedq.broker.jobs.cleanup import JobCleanup
from embedq.storage.inspect import check
from embedq.storage.ops import DeleteJobs, job_failures
from embedq.storage.read import job_scan
from embedq.storage.salvage import salvage
from embedq.testing import Crash, Sandbox
from tests.cli.conftest import Command
from tests.processes import TIMEOUT_S

ONCE = RetryPolicy(1)
HOURLY = RetryPolicy(3, base="1h", cap="1h", jitter="none")
WEEK = "7d"


@pytest.fixture
def box():
    with Sandbox() as active:
        yield active


@pytest.fixture
def app(box, path):
    return Broker(path, redact=[r"tok_\w+"], redact_args=["password"])


def declare(app, errors=(), **options):
    """Declare a job that raises each of `errors` once."""
    pending = list(errors)

    @app.job(**{"name": "confirm_order", "retry": HOURLY, **options})
    def confirm(order=None, password=None, **_):
        if pending:
            raise pending.pop(0)

    return confirm


def found(app, search=None, **filters):
    return [job.id for job in app.jobs.list(search=search, **filters)]


def rows(app, table):
    return app.backend.reader.read(lambda db: db.execute(f"SELECT * FROM {table}").fetchall())


def clean(app):
    cleanup = JobCleanup(app.backend, CleanupState(app.backend))
    for work in (cleanup.delete_expired, cleanup.delete_orphans, cleanup.delete_old_failures):
        run_batches(app.backend, work())


def test_search_finds_arguments_in_every_state(app, box):
    job = declare(app, [ValueError("a"), ValueError("b")])
    failed, retrying = job.using(max_attempts=1).enqueue(4711), job.enqueue(4711)
    succeeded, _ = job.enqueue(order={"number": 4711}), job.enqueue(4712)
    box.run_until_idle()
    cancelled, delayed = (job.using(delay="1d").enqueue("no. 4711") for _ in range(2))
    cancelled.cancel()
    handles = [failed, retrying, succeeded, cancelled, delayed, job.enqueue([4711])]
    assert found(app, "4711") == [each.id for each in reversed(handles)]
    for each in handles:
        assert found(app, "ORDER 4711", state=each.status().state) == [each.id]
    expected = dict.fromkeys(("failed", "retrying", "succeeded", "cancelled", "delayed"), 1)
    expected |= {"queued": 1, "errors": 2}
    assert {k: v for k, v in app.jobs.counts(search="4711").items() if v} == expected
    assert {k: v for k, v in app.jobs.counts().items() if v} == expected | {"succeeded": 2}
    assert found(app, "4711 4712") == found(app, "kwargs") == []


@pytest.mark.parametrize(
    ("value", "search"),
    [
        ("Müller", "MÜLLER"),
        ("Ярослав", "ярос"),
        ("注文", "注文"),
        ('say "hi"', '"hi"'),
        ("C:\\tmp\\a", "c:\\tmp"),
        ("100%", "0%"),
        ("a_b", "a_b"),
        ("it's [*?]", "'s [*?]"),
        ("x" * 100_000 + "needle", "needle"),
        (17, "order=17"),
        (17, '{"order": 17}'),
    ],
    ids=range(11),
)
def test_search_text_is_literal_and_ignores_case(app, value, search):
    job = declare(app)
    handle, _ = job.enqueue(order=value), job.enqueue("1000 axb hi its tmp", other=170)
    assert found(app, search) == [handle.id]


def test_number_after_an_argument_name_matches_only_that_number(app):
    job = declare(app)
    ids = {value: job.enqueue(order=value).id for value in (1, "1", 10, "11", 1.5, 1.55, -1, -12)}
    assert found(app, "order=1") == [ids["1"], ids[1]]
    assert found(app, "order=1.5") == [ids[1.5]]
    assert found(app, "order=-1") == [ids[-1]]


def test_name_and_text_match_only_the_whole_name_and_value(app):
    job = declare(app)
    values = ("A-47", "A-4711", "A-47-1", "A-47.pdf", "A-47@example.org", "A-47, B-1")
    ids = [job.enqueue(order=value).id for value in values]
    job.enqueue(0, preorder="A-47")
    assert found(app, "order=A-47") == [ids[5], ids[0]]
    assert found(app, 'order="A-47"') == [ids[0]]
    assert len(found(app, "A-47")) == len(ids) + 1


def test_name_and_value_find_a_positional_argument_in_every_state(app, box):
    job = declare(app, [ValueError()], retry=ONCE)
    handles = [job.enqueue(4711), job.enqueue("4711")]
    box.run_until_idle()
    handles += [job.enqueue(4711), job.enqueue(order=4711)]
    job.enqueue(47110), job.enqueue(1, other=4711)
    expected = [each.id for each in reversed(handles)]
    assert found(app, "order=4711") == found(app, 'ORDER="4711"') == expected
    assert sum(app.jobs.counts(search="order=4711").values()) == len(handles) + 1  # one error
    assert found(app, "order=47") == found(app, "password=4711") == []


@pytest.mark.slow
def test_positional_names_follow_the_declaration(app):
    def with_session(function):
        @functools.wraps(function)
        def wrapper(*args, **kwargs):
            return function("session", *args, **kwargs)

        return wrapper

    declare(app).enqueue(0)  # the next job joins a queue that is already registered

    @app.job(name="ship", queue="confirm_order")
    @with_session
    def ship(session, größe, *items): ...  # noqa: PLC2401

    handle = ship.enqueue("XL", 7, 8)
    for search in ("GRÖßE=xl", "items=7 items=8"):
        assert found(app, search) == [handle.id]
    assert found(app, "session=xl") == found(app, "items=xl") == found(app, "items") == []


def test_name_and_value_never_match_a_redacted_positional_argument(app):
    job = declare(app)
    handle, _ = job.enqueue("for tok_abc", "hunter2"), job.enqueue("tok_abc")
    assert found(app, "order=for") == [handle.id]
    for search in ("password=hunter2", "password=h", "hidden", 'password="[', "tok_a"):
        assert found(app, search) == [], search
    assert found(app, "order=tok") == []


def test_copied_marker_matches_regardless_of_the_hidden_value(app):
    job = declare(app)
    handles = [job.enqueue("a", password) for password in ("hunter2", "hidden", "[hidden]")]
    for search in ("[hidden]", "password=[hidden]", 'order="a", password="[hidden]"'):
        assert found(app, search) == [handle.id for handle in reversed(handles)]


def test_parameter_names_are_replaced_and_survive_a_salvage(path, tmp_path):
    for function in (lambda number: None, lambda order: None):
        with Broker(path) as broker:
            broker.job(function, name="confirm").using(delay="1d").enqueue(4711)
    salvage(path, tmp_path / "copy.db")
    with Broker(tmp_path / "copy.db") as broker:
        assert (len(found(broker, "order=4711")), found(broker, "number=4711")) == (2, [])


def test_search_finds_escaped_json_of_other_producers(app):
    job = declare(app)
    job.enqueue(1)
    body = b'{"job": "confirm_order", "args": ["M\\u00fcller"]}'
    receipt = app.queue(job.queue).put(msgspec.Raw(body))
    assert found(app, "müller") == [receipt.id]


def test_search_by_id_also_after_a_redrive(app, box):
    job = declare(app, [ValueError()], retry=ONCE)
    handle, _ = job.enqueue(1), job.enqueue(2)
    box.run_until_idle()
    forms = (handle.id, handle.id[-8:], "…" + handle.id[-8:].upper())
    assert [found(app, text) for text in forms] == [[handle.id]] * 3
    assert app.jobs.redrive([handle.id]) == [handle.id]
    new = handle.status().id
    assert [found(app, text) for text in (*forms, new[-8:])] == [[new]] * 4
    assert found(app, handle.id, state="failed") == []


def test_search_never_matches_redacted_text(app, box):
    job = declare(app, [ValueError("tok_inerror was refused for hunter2den")], result_ttl="1m")
    handle = job.enqueue("tok_inargument visible", "hunter2den", nested={"password": "swordfish"})
    for wait in (0, "1h", "1h"):  # retrying, succeeded, expired
        box.advance(wait)
        clean(app)
        for secret in ("tok_inargument", "inerror", "hunter2", "swordfish", "den", "hidden"):
            assert found(app, secret) == []
            assert not any(app.jobs.counts(search=secret).values())
        assert found(app, "refused") == [handle.id]
        assert found(app, "visible") == found(app)  # until it has expired


def test_secret_of_an_expired_large_call_is_not_found_in_its_errors(app, box):
    job = declare(app, [ValueError("wrong: hunter2")], result_ttl="1m")
    handle = job.enqueue("x" * 20_000, "hunter2")
    box.advance("2h")
    clean(app)
    assert (found(app, "hunter2"), found(app, "valueerror")) == ([], [handle.id])


def test_failures_remain_after_retries_a_redrive_and_expiry(app, box):
    errors = [OSError("smtp down"), Crash(), KeyError("card"), OSError("again")]
    handle = declare(app, errors, result_ttl="1h").enqueue(4711)
    box.run_until(lambda: handle.status().state == "failed")
    app.jobs.redrive([handle.id])
    box.run_until(lambda: handle.status().finished)
    status = handle.status()
    assert (status.state, status.error) == ("succeeded", None)
    assert [each.attempt for each in status.failures] == [1, 2, 3, 1]
    assert "raise pending.pop(0)" in status.failures[0].error.traceback
    box.advance("2h")
    for _ in range(2):  # before and after the result is deleted
        with pytest.raises(JobNotFound):
            handle.status()
        (listed,) = app.jobs.list(search="SMTP down")
        assert (listed.state, listed.args, listed.expired) == ("succeeded", [], True)
        assert found(app, "4711") == found(app, "order=4711") == []
        assert listed.failures == status.failures
        assert found(app, errors=True) == found(app, handle.id) == [status.id]
        assert found(app) == []
        clean(app)
    box.advance(WEEK)
    clean(app)
    assert rows(app, "job_failure") == rows(app, "expired_job") == []


@pytest.mark.parametrize("is_interrupted", [False, True])
def test_expiry_deletes_the_arguments_and_keeps_them_out_of_the_errors(app, box, is_interrupted):
    handle = declare(app, [OSError("down for ann-4711")], result_ttl="1h").enqueue("ann-4711")
    box.run_until(lambda: handle.status().finished)
    app.backend.admin.redaction_add([("name", "order")])  # after the error was stored
    if is_interrupted:  # by a crash; files of 0.3.0 are in the same state
        app.backend.writer.run(StoreOnlyTask(DeleteJobs([app.backend.ids.decode(handle.id)])))
    else:
        box.advance("2h")
    for _ in range(2):
        assert found(app, "ann") == []
        assert found(app, "down") == [handle.id]
        clean(app)
    assert "ann-4711" not in repr(rows(app, "expired_job") + rows(app, "job_failure"))
    app.backend.admin.redaction_add([("name", "added_later")])
    assert found(app, "down") == []


def test_command_shows_no_arguments_or_result_of_an_expired_job(path):
    with Broker(path, durability="normal") as app:
        handle = declare(app, [OSError("down")], retry=RetryPolicy(base=0)).enqueue("ann-4711")
        handle.result(TIMEOUT_S)
        app.backend.writer.run(StoreOnlyTask(DeleteJobs([app.backend.ids.decode(handle.id)])))
    for flags in ([], ["--json"]):
        shown = Command(path).ok("jobs", "show", handle.id, *flags)
        assert ("down" in shown, "ann-4711" in shown, '"result"' in shown) == (True, False, False)


def test_time_filter_selects_by_activity_and_errors_by_failure_time(app, box):
    job = declare(app, [OSError("at night")])
    evening, flaky = box.now, job.enqueue(1)
    box.advance("30m")
    night, quiet = box.now, job.enqueue(2)
    box.advance("10h")
    late = job.enqueue(3)
    assert found(app, since="1h") == [late.id]
    assert found(app, since=night, until="1h") == [quiet.id, flaky.id]
    assert found(app, since=evening, until=night, errors=True) == [flaky.id]
    assert found(app, since=night, errors=True) == found(app, until=evening) == []
    for search in (None, "confirm"):
        counts = app.jobs.counts(since=night, until="1h", search=search)
        assert (counts["succeeded"], counts["queued"], counts["errors"]) == (2, 0, 0)


def test_failures_without_an_exception_are_recorded(idle, clock):
    job = declare(idle, retry=RetryPolicy(9, base=0))
    handle, queue = job.enqueue(1), idle.queue(job.queue)
    queue.get(timeout=0)
    clock.advance(3600)
    idle.backend.maintenance.run_once()
    queue.get(timeout=TIMEOUT_S).reject("no such customer")
    expired = job.using(ttl="1s").enqueue(2)
    clock.advance(2)
    idle.backend.maintenance.run_once()
    assert len(idle.jobs.redrive([handle.id, expired.id])) == 2
    assert [each.error.type for each in handle.status().failures] == ["timed_out", "rejected"]
    assert [each.error.type for each in expired.status().failures] == ["expired"]
    assert found(idle, "no such customer") == [handle.status().id]


def test_other_queues_and_groups_record_no_failures(idle):
    job = declare(idle)
    idle.queue(job.queue).get_many(1, timeout=0, group="audit")
    job.enqueue(1)
    idle.queue("plain").put(1)
    idle.queue(job.queue).get(timeout=0, group="audit").nack()
    idle.queue("plain").get(timeout=0).nack()
    assert rows(idle, "job_failure") == []


def test_stored_failures_are_bounded(app, box, monkeypatch):
    monkeypatch.setattr(job_failures, "FAILURES_MAX", 30)
    monkeypatch.setattr(job_failures, "_TRIM_EVERY", 1)
    errors = [OSError(n) for n in range(25)]
    handle = declare(app, errors, retry=RetryPolicy(99, base=1, cap=1), result_ttl=1).enqueue()
    box.run_until(lambda: handle.status().finished)
    assert [each.attempt for each in handle.status().failures] == list(range(6, 26))
    box.advance("1m")
    clean(app)
    assert len(rows(app, "expired_job")) == 1
    other = declare(app, [OSError()] * 35, name="other", retry=ONCE)
    app.jobs.enqueue_many([other.call()] * 35)
    box.run_until_idle()
    assert (len(rows(app, "job_failure")), rows(app, "expired_job")) == (30, [])
    assert len(found(app, errors=True)) == 35


@pytest.mark.parametrize("remove", ["purge", "delete"])
def test_purged_jobs_leave_no_failures(app, box, remove):
    job = declare(app, [OSError("gone")] * 2, result_ttl=1)
    job.using(max_attempts=1).enqueue(1)
    job.enqueue(2)
    box.advance("2h")
    clean(app)
    if remove == "purge":
        app.queue(job.queue).dead.purge(all=True)
        assert len(found(app, "gone")) == 1
        clean(app)
    else:
        app.queue(job.queue).delete()
    assert len(rows(app, "job_failure")) == len(rows(app, "expired_job")) == (remove == "purge")


@pytest.mark.parametrize("search", ["", "even", "EVEN order"])
def test_interrupted_search_continues_without_gaps_or_repeats(app, box, monkeypatch, search):
    monkeypatch.setattr(job_scan, "_SCAN_S", 0)
    monkeypatch.setattr(job_scan, "_FIRST_WINDOW", 3)
    job, expected = declare(app, [OSError()] * 9), []
    for n in range(40):
        options = {"delay": "1d"} if n % 5 == 0 else {"max_attempts": 1 + n % 3}
        handle = job.using(**options).enqueue("odd" if n % 2 else "even")
        expected += [handle.id] if not search or n % 2 == 0 else []
        app.queue("other").put_many([0] * (600 if n % 13 == 0 else 1))
        if n == 25:
            box.run_until_idle()
    pages = [app.jobs.search(search, limit=2, timeout=0)]
    while pages[-1].before:
        pages.append(app.jobs.search(search, limit=2, timeout=0, before=pages[-1].before))
    assert [job.id for page in pages for job in page.jobs] == expected[::-1]
    assert any(len(page.jobs) < 2 for page in pages[:-1])
    counts = app.jobs.counts(search=search)
    assert counts.pop("errors") == len(found(app, search, errors=True)) > 0
    assert counts == {state: len(found(app, search, state=state)) for state in counts}
    assert sum(counts.values()) == len(expected)


def test_duration_is_that_of_the_last_attempt(idle, clock):
    job = declare(idle, retry=ONCE)
    handle = job.enqueue(1)
    delivery = idle.queue(job.queue).get(timeout=0)
    clock.advance(2.5)
    assert handle.status().duration_s is None
    delivery.nack()
    assert handle.status().duration_s == 2.5


def test_duration_excludes_the_wait_for_the_commit(idle, clock):
    job = declare(idle)
    handle = job.enqueue(1)
    delivery = idle.queue(job.queue).get(timeout=0)
    ack = AckWithResult((job.name, b"null", idle.backend.now_ms(), 60_000), run_us=250_000)
    clock.advance(2.5)
    delivery._settle(ack)
    assert handle.status().duration_s == idle.jobs.stats()[0].total_s == 0.25


@pytest.mark.parametrize(
    ("filters", "advice"),
    [
        ({"search": 4711}, "'4711'"),
        ({"since": "2027-01-31T22:00Z"}, "datetime"),
        ({"until": datetime(2027, 1, 31, tzinfo=UTC).date()}, "datetime"),
    ],
)
def test_the_hint_for_a_filter_names_an_accepted_value(app, filters, advice):
    with pytest.raises(InvalidOption) as raised:
        app.jobs.list(**filters)
    assert advice in raised.value.hint


@pytest.mark.parametrize("action", ["run_now", "redrive", "cancel"])
def test_an_action_on_statuses_explains_how_to_pass_their_ids(app, action):
    declare(app).enqueue(1)
    with pytest.raises(InvalidOption) as raised:
        getattr(app.jobs, action)(app.jobs.list())
    assert "job.id for job in" in raised.value.hint


@pytest.mark.parametrize(
    "filters",
    [
        {"search": 4711},
        {"search": "x" * 201},
        {"search": "\udc80"},
        {"since": "yesterday"},
        {"until": datetime(2027, 1, 1)},  # noqa: DTZ001
        {"since": datetime(2999, 1, 1, tzinfo=UTC), "until": "1h"},
        {"errors": "yes"},
    ],
    ids=range(7),
)
def test_invalid_filter(app, filters):
    with pytest.raises(InvalidOption) as raised:
        app.jobs.list(**filters)
    assert raised.value.details["argument"] in filters


@pytest.mark.parametrize("outcome", ["succeeded", "failed", "cancelled", "redriven"])
def test_schedule_keeps_the_outcome_of_its_last_run(app, box, outcome):
    job = declare(app, [OSError()] * (outcome in {"failed", "redriven"}), retry=ONCE)
    assert app.jobs.set_schedule("s", job, "0 0 29 2 *").last_state is None
    handle = app.jobs.run_schedule("s")
    assert app.jobs.get_schedule("s").last_state == "queued"
    if outcome == "cancelled":
        handle.cancel()
    box.run_until_idle()
    if outcome == "redriven":
        app.jobs.redrive([handle.id])
        box.run_until_idle()
    expected = outcome.replace("redriven", "succeeded")
    assert app.jobs.schedules()[0].last_state == expected
    app.jobs.pause_schedule("s")
    box.advance("8d")
    app.queue(job.queue).dead.purge(all=True)
    clean(app)
    assert rows(app, "job") == []
    assert app.jobs.set_schedule("s", job, "0 1 29 2 *").last_state == expected
    app.jobs.run_schedule("s")
    app.queue(job.queue).purge()
    assert app.jobs.schedules()[0].last_state is None


def test_failures_in_a_client_a_stopped_broker_and_a_salvaged_file(path, tmp_path):
    with Broker(path, durability="normal") as host, Broker(path, role="client") as client:
        handle = declare(host, [OSError("smtp down")], retry=RetryPolicy(base=0)).enqueue(1)
        handle.result(TIMEOUT_S)
        assert found(client, "smtp") == [handle.id]
        assert client.jobs.counts()["errors"] == 1
    assert found(host, "smtp") == [handle.id]
    assert check(path).findings == []
    salvage(path, tmp_path / "new.db")
    with closing(sqlite3.connect(tmp_path / "new.db")) as db:
        (error,) = db.execute("SELECT error FROM job_failure").fetchone()
    assert ErrorInfo.decode(error).message == "smtp down"


def test_suspended_job_is_found_and_counted_but_not_run_now(app, box):
    errors = [OSError("smtp down")]

    @app.job(retry=RetryPolicy(base=0))
    def workflow(order):
        if errors:
            raise errors.pop()
        embedq.sleep("cool-off", "1h")

    sleeping, cancelled = workflow.enqueue(4711), workflow.enqueue(4712)
    box.run_until_idle()
    assert found(app, "4711 smtp", state="suspended") == found(app, errors=True) == [sleeping.id]
    assert app.jobs.counts()["suspended"] == 2
    assert sleeping.run_now() is False
    assert app.jobs.cancel([cancelled.id]) == [cancelled.id]
    box.advance("59m")
    assert sleeping.status().state == "suspended"
    box.advance("2m")
    status = sleeping.status()
    assert (status.state, len(status.failures)) == ("succeeded", 1)
    assert cancelled.status().failures == []


def test_waiting_job_is_found_by_its_id_and_by_an_error_that_is_no_longer_stored(app, box):
    job = declare(app, [OSError("smtp down")])
    retrying = job.enqueue(1)
    box.run_until_idle()
    queued = job.enqueue(2)
    assert found(app, f"confirm {queued.id[-8:]}") == found(app, queued.id[-8:]) == [queued.id]
    ids = [row[0] for row in rows(app, "job_failure")]
    app.backend.writer.run(StoreOnlyTask(job_failures.DeleteFailures(ids)))
    assert found(app, "smtp") == found(app, errors=True) == [retrying.id]


@pytest.mark.slow
def test_attempt_that_killed_the_host_is_recorded(path):
    program = (
        "import embedq, os, sys\n"
        "with embedq.Broker(sys.argv[1]) as broker:\n"
        "    broker.job(lambda: os.kill(os.getpid(), 9), name='confirm_order').enqueue().result()"
    )
    subprocess.run([sys.executable, "-c", program, path], timeout=TIMEOUT_S, check=False)
    with Broker(path) as broker:
        declare(broker)
        (job,) = broker.jobs.list()
        broker.get_job(job.id).result(TIMEOUT_S)
        assert [each.attempt for each in broker.jobs.status(job.id).failures] == [1]
        assert found(broker, errors=True, since="1h") == [job.id]
