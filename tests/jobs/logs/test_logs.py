"""The stored logs of jobs, and the job's name and id in log records."""

import asyncio
import json
import logging
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import embedq
from embedq import Broker, JobLogFilter, Reject, RetryPolicy, StoreFull, current_job, step
from embedq.broker.admin import Admin
from embedq.jobs.logs import sender
from embedq.storage.read.job_logs import ATTEMPT_BYTES, LogChunk, LogLine, encode_lines
from embedq.testing import Crash, Sandbox
from tests import processes
from tests.cli.conftest import Command
from tests.polling import wait_until
from tests.processes import TIMEOUT_S

log = logging.getLogger("shop")


@pytest.fixture
def sandbox(sandbox_storage):
    with Sandbox() as active:
        yield active


@pytest.fixture
def app(sandbox):
    return Broker("app.db", job_logs="info")


@pytest.fixture
def fast_sender(monkeypatch):
    monkeypatch.setattr(sender, "INTERVAL_S", 0.005)


def messages(handle):
    return [each.message for each in handle.logs() if each.logger != "embedq.jobs"]


def test_records_are_stored_with_their_attempts_until_the_job_expires(app, sandbox):
    @app.job(result_ttl="1h")
    def sync(supplier):
        log.debug("not stored")
        log.info("asking %s", supplier)
        if current_job().attempt == 1:
            try:
                raise OSError("timeout")  # noqa: TRY301
            except OSError:
                log.exception("no prices")
                raise
        return supplier

    handle, started = sync.enqueue("acme"), sandbox.now
    assert (handle.logs(), handle.result()) == ([], "acme")
    first, failure, second = handle.logs()
    assert (first.attempt, first.level, first.logger) == (1, "INFO", "shop")
    assert (first.logged_at, first.message, second.attempt) == (started, "asking acme", 2)
    assert failure.message.startswith("no prices\nTraceback")
    assert failure.message.endswith("OSError: timeout")
    assert asyncio.run(handle.alogs()) == [first, failure, second]
    seq = app.backend.ids.decode(handle.id)
    sandbox.advance("2h")
    assert app.backend.admin.job_logs(seq) == []


@pytest.mark.parametrize(
    ("of_broker", "of_job", "expected"),
    [
        (None, None, []),
        (None, "warning", ["warning"]),
        ("DEBUG", None, ["debug", "warning"]),
        ("debug", "off", []),
    ],
)
def test_job_option_overrides_the_setting(of_broker, of_job, expected):
    with Sandbox(eager=True):

        @Broker("app.db", job_logs=of_broker).job(job_logs=of_job)
        def job():
            log.debug("debug")
            log.warning("warning")

        assert messages(job.enqueue()) == expected


def test_application_handlers_and_levels_are_unaffected(app, caplog, monkeypatch):
    quiet, detached = logging.getLogger("shop.quiet"), logging.getLogger("shop.detached")
    monkeypatch.setattr(quiet, "level", logging.ERROR)
    monkeypatch.setattr(detached, "propagate", False)
    monkeypatch.setattr(log, "filters", [lambda record: record.msg != "filtered"])
    before = logging.root.level, logging.root.handlers[:]

    @app.job
    def job():
        assert (logging.root.level, logging.root.handlers) == before
        log.info("stored")
        log.warning("stored and printed")
        log.info("filtered")
        quiet.warning("below the logger's own level")
        detached.info("detached")

    handle = job.enqueue()
    handle.result()
    log.info("outside")
    assert messages(handle) == ["stored", "stored and printed", "detached"]
    assert caplog.messages == ["stored and printed"]
    assert not log.isEnabledFor(logging.INFO)


def test_secrets_are_redacted_before_they_are_stored(sandbox):
    broker = Broker("app.db", job_logs="info", redact=[r"token=\S+"], redact_args=["card"])
    job = broker.job(lambda card: log.info("token=abc for %s", card), name="pay")
    handle = job.enqueue("4111222233334444")
    Broker("app.db").queue("other").put(1)  # it shares the sandbox's engine
    handle.result()
    assert messages(handle) == ["[hidden] for [hidden]"]


def test_unusual_records_never_fail_the_job(app):
    class Broken:
        def __str__(self):
            raise RuntimeError

    @app.job
    def job():
        log.info("%s", Broken())
        log.info("\udc80\0é")
        log.info("<%s>", "é" * 100_000)
        return "\0"

    handle = job.enqueue()
    assert handle.result() == "\0"
    broken, unusual, large = messages(handle)
    assert (broken, unusual) == ("the record cannot be formatted: RuntimeError", "\\udc80\0é")
    assert (large[0], large[-1], "183,618 bytes omitted" in large) == ("<", ">", True)


@pytest.mark.parametrize("runs", [1, 8])
def test_attempt_keeps_its_beginning_and_its_end(app, runs):
    @app.job
    def job():
        for run in range(runs):
            for n in range(1600 // runs):
                log.info("%d %s", run * 1600 // runs + n, "x" * 200)
            embedq.sleep(f"pause {run}", 1)

    handle = job.enqueue()
    handle.result()
    records = handle.logs()
    [gap] = [n for n, each in enumerate(records) if each.omitted]
    numbers = [int(each.message.split()[0]) for each in records if not each.omitted]
    assert numbers == [*range(gap), *range(gap + records[gap].omitted, 1600)]
    assert records[gap].message == f"{records[gap].omitted:,} records omitted"
    [stored] = app.backend.admin.job_logs(app.backend.ids.decode(handle.id))
    assert 0.95 * ATTEMPT_BYTES < len(encode_lines(stored.lines)) <= ATTEMPT_BYTES


def test_latest_twenty_attempts_are_kept_also_after_a_redrive(app, sandbox):
    @app.job(retry=RetryPolicy(max_attempts=15, base=1, factor=1))
    def job():
        log.info("attempt")
        raise OSError

    handle = job.enqueue()
    sandbox.advance("1h")
    app.jobs.redrive([handle.id])
    sandbox.advance("1h")
    assert [each.attempt for each in handle.logs()] == [*range(11, 16), *range(1, 16)]


def test_repeated_and_overlapping_chunks_are_stored_once(idle):
    handle = idle.job(print, name="job").enqueue()
    seq = idle.backend.ids.decode(handle.id)
    for first, end in [(0, 2), (0, 2), (0, 5), (2, 4), (5, 6)]:
        lines = encode_lines([LogLine(0, "INFO", "shop", str(n)) for n in range(first, end)])
        chunk = LogChunk(1, 1, first, end, lines)
        idle.backend.admin.job_save_logs([(seq, chunk), (seq + 1, chunk)])
    assert messages(handle) == list("012345")
    assert idle.backend.admin.job_logs(seq + 1) == []


# Replay


def test_resumption_stores_no_line_again_and_a_retry_stores_all(app, sandbox):
    failures = [OSError(), Crash()]
    child = app.job(lambda: log.info("child"), name="child")

    def inner():
        log.info("outer step")
        step("inner", log.info, "inner step")

    def declined():
        log.info("failing step")
        raise ValueError

    @app.job
    def workflow():
        log.info("start")
        step("outer", inner)
        log.info("before sleep")
        embedq.sleep("pause", 1)
        log.info("after sleep")
        try:
            step("declined", declined)
        except ValueError:
            log.info("caught")
        embedq.gather("children", [child.call()])
        log.info("after gather")
        embedq.wait_for("go")
        step("last", str)
        log.info("retried part")
        if failures:
            raise failures.pop()

    handle = workflow.enqueue()
    sandbox.advance("1m")
    handle.signal("go")
    handle.result()
    retry = ["start", "before sleep", "after sleep", "caught", "after gather", "retried part"]
    assert messages(handle) == [
        *["start", "outer step", "inner step", "before sleep", "after sleep", "failing step"],
        *["caught", "after gather", "retried part", *retry, *retry],
    ]


def declare_script(app, script, *, is_async):  # noqa: C901
    """Declare a job that logs its run's number and each word of `script`, and then acts on it.

    "fail", "crash" and "reject" end the first run that reaches them, and "backoff" is a step that
    fails once. Any other word is a step.
    """
    runs, reached = [], set()
    errors = {"fail": OSError, "backoff": OSError, "crash": Crash, "reject": Reject}
    policy = RetryPolicy(max_attempts=2, base=1)

    def act(word, name):
        if word in errors and name not in reached:
            reached.add(name)
            raise errors[word]

    def words():
        runs.append(len(runs) + 1)
        for position, word in enumerate(script.split()):
            log.info("%d:%s", runs[-1], word)
            yield word, f"{word} {position}"

    def job():
        for word, name in words():
            if word == "sleep":
                embedq.sleep(name, 1)
            else:
                step.using(retry=policy if word == "backoff" else None)(name, act, word, name)

    async def ajob():
        for word, name in words():
            if word == "sleep":
                await embedq.asleep(name, 1)
            else:
                astep = embedq.astep.using(retry=policy if word == "backoff" else None)
                await astep(name, act, word, name)

    return app.job(ajob if is_async else job, retry=RetryPolicy(max_attempts=5, base=1))


@pytest.mark.parametrize("is_async", [False, True], ids=["sync", "async"])
@pytest.mark.parametrize(
    ("script", "expected"),
    [
        (
            "a fail backoff b fail",
            "1:a 1:fail 2:a 2:fail 2:backoff 3:b 3:fail 4:a 4:fail 4:backoff 4:b 4:fail",
        ),
        ("a fail", "1:a 1:fail 2:a 2:fail"),
        ("a crash", "1:a 1:crash 2:a 2:crash"),
        ("a fail sleep b", "1:a 1:fail 2:a 2:fail 2:sleep 3:b"),
        ("a backoff b", "1:a 1:backoff 2:b"),
        ("sleep reject sleep b", "1:sleep 2:reject 3:sleep 3:reject 3:sleep 4:b"),
        ("reject fail sleep b", "1:reject 2:reject 2:fail 3:reject 3:fail 3:sleep 4:b"),
        ("a reject backoff b", "1:a 1:reject 2:a 2:reject 2:backoff 3:b"),
        (
            "reject sleep reject",
            "1:reject 2:reject 2:sleep 3:reject 4:reject 4:sleep 4:reject",
        ),
        (
            "fail backoff sleep crash",
            "1:fail 2:fail 2:backoff 3:sleep 4:crash 5:fail 5:backoff 5:sleep 5:crash",
        ),
    ],
)
def test_each_attempt_stores_its_own_lines_once(app, sandbox, script, expected, is_async):
    handle = declare_script(app, script, is_async=is_async).enqueue()
    sandbox.advance("1m")
    for _ in range(script.count("reject")):
        app.jobs.redrive([handle.id])
        sandbox.advance("1m")
    assert handle.status().state == "succeeded"
    assert " ".join(messages(handle)) == expected


def test_retry_of_concurrent_tasks_stores_the_lines_of_each_task(app):
    failures = [OSError()]

    async def branch(name):
        log.info("%s starts", name)
        await embedq.astep(name, str)

    @app.job
    async def workflow():
        await asyncio.gather(*map(branch, "ab"))
        if failures:
            raise failures.pop()

    handle = workflow.enqueue()
    handle.result()
    stored = [(each.attempt, each.message) for each in handle.logs()]
    assert stored == [(1, "a starts"), (1, "b starts"), (2, "a starts"), (2, "b starts")]


@pytest.mark.parametrize("signals", ["a b c", "ab c", "c ba", "abc"])
def test_concurrent_tasks_store_each_line_once(app, sandbox, signals):
    async def branch(name):
        log.info("%s waits", name)
        await embedq.await_for(name)
        log.info("%s received", name)
        await embedq.astep(f"step {name}", log.info, f"{name} step")
        log.info("%s done", name)

    @app.job
    async def workflow():
        log.info("start")
        await asyncio.gather(*map(branch, "abc"))
        await embedq.asleep("pause", 1)
        log.info("end")

    handle = workflow.enqueue()
    for together in signals.split():
        sandbox.run_until_idle()
        list(map(handle.signal, together))
    handle.result()
    lines = [f"{name} {x}" for name in "abc" for x in ("waits", "received", "step", "done")]
    assert sorted(messages(handle)) == sorted(["start", "end", *lines])


def test_lines_after_a_renamed_step_are_stored(app, sandbox):
    names = ["old"]

    @app.job
    def workflow():
        step(names[0], str)
        log.info("after %s", names[0])
        if names[0] == "old":
            raise Reject("no")
        step("last", str)
        log.info("end")

    handle = workflow.enqueue()
    sandbox.run_until_idle()
    names[0] = "new"
    app.jobs.redrive([handle.id])
    handle.result()
    assert messages(handle) == ["after old", "after new", "end"]


# Running jobs


def test_log_updates_while_the_job_runs_and_a_slow_replay_adds_nothing(location, fast_sender):
    proceed, checks = threading.Semaphore(0), []
    with Broker(location, job_logs="info", durability="normal") as broker:

        @broker.job
        def workflow():
            log.info("start")
            checks.append(proceed.acquire(timeout=TIMEOUT_S))
            embedq.sleep("pause", 0)
            log.info("resumed")
            proceed.acquire(timeout=TIMEOUT_S)

        handle, reads = workflow.enqueue(), []
        wait_until(lambda: messages(handle) == ["start"])
        read = broker.backend.admin.job_journal
        broker.backend.admin.job_journal = lambda *a, **k: reads.append(k) or read(*a, **k)
        proceed.release()
        wait_until(lambda: {} in reads)  # the sender has seen the replay's line
        proceed.release()
        wait_until(lambda: messages(handle) == ["start", "resumed"])
        proceed.release()
        handle.result(TIMEOUT_S)
        assert (messages(handle), checks) == (["start", "resumed"], [True, True])


def test_retry_shows_its_lines_before_it_reaches_a_stored_step(path, fast_sender):
    proceed, attempts = threading.Event(), []
    with Broker(path, job_logs="info", durability="normal") as broker:

        @broker.job(retry=RetryPolicy(max_attempts=2, base=0))
        def job():
            attempts.append(len(attempts) + 1)
            log.info("attempt %d", attempts[-1])
            if attempts == [1, 2]:
                proceed.wait(TIMEOUT_S)
            step("stored", str)
            if attempts == [1]:
                raise OSError

        handle = job.enqueue()
        wait_until(lambda: messages(handle) == ["attempt 1", "attempt 2"])
        assert handle.status().state == "running"
        proceed.set()
        handle.result(TIMEOUT_S)


def test_logging_does_not_wait_for_the_database(path, fast_sender, monkeypatch):
    blocked, logged, failures = threading.Event(), threading.Event(), [StoreFull("full")]
    save = Admin.job_save_logs

    def slow_save(admin, chunks):
        blocked.set()
        assert logged.wait(TIMEOUT_S)
        if failures:
            raise failures.pop()
        save(admin, chunks)

    with Broker(path, job_logs="info") as broker:
        broker.wait_until_served()
        monkeypatch.setattr(Admin, "job_save_logs", slow_save)

        @broker.job
        def job():
            log.info("first")
            assert blocked.wait(TIMEOUT_S)
            log.info("second")
            logged.set()
            raise Reject("no")

        handle = job.enqueue()
        wait_until(lambda: handle.status().finished and len(handle.logs()) == 2)
        assert messages(handle) == ["first", "second"]


def test_cancelled_job_keeps_its_log(path):
    with Broker(path, job_logs="info") as broker:

        @broker.job
        def job():
            broker.get_job(current_job().id).cancel(force=True)
            log.info("cancelled")

        handle = job.enqueue()
        assert wait_until(lambda: messages(handle)) == ["cancelled"]


def test_hooks_and_steps_in_other_threads_belong_to_the_job(app, caplog):
    caplog.handler.addFilter(JobLogFilter())

    @app.around_handler
    def hook():
        log.warning("before")
        yield
        log.warning("after")

    @app.job(name="job")
    def job():
        with ThreadPoolExecutor() as pool:
            pool.submit(current_job().step, "step", log.warning, "step").result()
            pool.submit(log.warning, "unrelated").result()
        log.warning("own id", extra={"job_id": "mine"})

    handle = job.enqueue()
    handle.result()
    assert messages(handle) == ["before", "step", "own id", "after"]
    own = ("job", handle.id)
    fields = [(each.job_name, each.job_id) for each in caplog.records]
    assert fields == [own, own, ("", ""), ("job", "mine"), own]


# Commands


def test_command_shows_the_log_as_text_and_applies_later_redaction(path):
    with Broker(path, job_logs="info") as broker:
        job = broker.job(lambda: log.warning("pin=1234\n\x1b[2Jforged"), name="job")
        handle = job.enqueue()
        handle.result(TIMEOUT_S)
    Broker(path, redact=[r"pin=\d+"]).run(burst=True)
    shown = Command(path).ok("jobs", "show", handle.id).partition("log of attempt 1:\n")[2]
    assert "warning   shop: [hidden]\n " in shown
    assert "\x1b" not in shown
    [record] = Command(path).json("jobs", "show", handle.id)["logs"]
    assert (record["attempt"], record["message"]) == (1, "[hidden]\n\x1b[2Jforged")


PROGRAM = """
import logging
from embedq import Broker, astep

broker = Broker("shop.db", durability="normal")
log = logging.getLogger("shop")

@broker.job(name="threads")
def threads():
    log.warning("no prices")

@broker.job(name="tasks")
async def tasks():
    await astep("step", log.warning, "no prices")

@broker.job(name="processes", pool="process")
def processes():
    log.warning("no prices")
"""


@pytest.mark.slow
@pytest.mark.parametrize("options", [[], ["--log-level=info"], ["--log-level=info", "--json"]])
def test_run_names_the_job_in_each_line(tmp_path, options):
    (tmp_path / "shop.py").write_text(PROGRAM)
    with Broker(tmp_path / "shop.db") as broker:
        names = ("threads", "tasks", "processes")
        ids = {name: broker.queue(name).put({"job": name}).id for name in names}
    command = [sys.executable, "-m", "embedq", "run", "shop:broker", "--burst", *options]
    done = processes.run(command, cwd=tmp_path, capture_output=True, text=True)
    lines = [line for line in done.stderr.splitlines() if "no prices" in line]
    outcomes = [line for line in done.stderr.splitlines() if "succeeded after" in line]
    assert len(outcomes) == 3 * bool(options)
    if "--json" in options:
        for found in (lines, outcomes):
            assert {each["job_name"]: each["job_id"] for each in map(json.loads, found)} == ids
    else:
        assert not any("(job " in line for line in outcomes)
        found = {line.partition("no prices")[2] for line in lines}
        assert found == {f" (job {name}, {id_})" for name, id_ in ids.items()}
