"""Arguments that were valid when a job started, and cannot be decoded in a later run."""

from contextlib import ExitStack, suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

import pytest

import embedq
from embedq import Broker, JobFailed, Reject, Retry, RetryPolicy
from embedq.broker.admin import Admin
from embedq.testing import Sandbox
from tests.jobs.deploy import declare_in_worker, deploy, folder
from tests.polling import wait_until
from tests.processes import TIMEOUT_S

RESUMED = "the arguments could not be decoded when the job was resumed"
THREE_TIMES = RetryPolicy(max_attempts=3, base="1m", factor=1)
#: The exception that `Ticket` raises, if any.
refusal = []


@dataclass
class Ticket:
    number: int

    def __post_init__(self):
        if refusal:
            raise refusal[0]


@pytest.fixture
def sandbox():
    with Sandbox() as active:
        yield active
    refusal.clear()


@pytest.fixture
def app(sandbox):
    return Broker("app.db")


def failed_types(handle):
    return [each.error.type.rpartition(".")[2] for each in handle.status().failures]


@pytest.mark.parametrize(
    ("error", "reported"),
    [
        (KeyError("sold"), ["KeyError"] * 3),
        (ValueError("sold"), ["InvalidPayload"]),
        (TypeError("sold"), ["InvalidPayload"]),
        (TimeoutError("sold"), ["TimeoutError"] * 3),
        (SystemExit("sold"), ["SystemExit"] * 3),
    ],
)
def test_job_fails_with_the_cause_and_a_redrive_keeps_its_journal(app, sandbox, error, reported):
    effects = []

    @app.job(retry=THREE_TIMES)
    def book(ticket: Ticket):
        embedq.step("reserve", effects.append, "reserve")
        with suppress(TimeoutError):
            embedq.wait_for("upgrade", timeout="1h")
        return ticket.number

    handle = book.enqueue(Ticket(7))
    sandbox.run_until_idle()
    refusal.append(error)
    sandbox.advance("1d")
    status = handle.status()
    assert (status.state, failed_types(handle)) == ("failed", reported)
    assert RESUMED in status.reason
    assert "sold" in status.error.message
    refusal.clear()
    app.jobs.redrive([handle.id])
    sandbox.run_until_idle()
    assert (handle.status().state, effects) == ("succeeded", ["reserve"])


@pytest.mark.parametrize("cause", ["retry", "continuation", "backoff", "cleanup", "redrive"])
def test_each_kind_of_later_run_reports_the_resumption(app, sandbox, cause):
    def fail():
        raise ConnectionError

    child = app.job(fail, name="child", retry=RetryPolicy(max_attempts=1))

    @app.job(retry=THREE_TIMES)
    def book(ticket: Ticket):
        call = book.call(ticket)
        refusal.append(KeyError("sold"))
        if cause == "retry":
            embedq.step("reserve", str)
            fail()
        elif cause == "continuation":
            embedq.continue_as(call)
        elif cause == "backoff":
            embedq.step.using(retry=THREE_TIMES)("reserve", fail)
        elif cause == "cleanup":
            embedq.wait_for("paid")
        else:
            refusal.clear()
            embedq.gather("children", [child.call()])

    handle = book.enqueue(Ticket(7))
    sandbox.run_until_idle()
    if cause == "cleanup":
        handle.cancel(cleanup=True)
    elif cause == "redrive":  # it reopens the only entry of the journal
        refusal.append(KeyError("sold"))
        app.jobs.redrive([handle.id])
    sandbox.advance("1h")
    assert RESUMED in handle.status().reason
    assert failed_types(handle)[-1] == "KeyError"


def test_redrive_does_not_repeat_a_failed_child_that_the_job_handles(app, sandbox):
    calls = []

    @app.job
    def child():
        calls.append("child")
        refusal.append(KeyError("sold"))
        raise Reject("no")

    @app.job(retry=THREE_TIMES)
    def book(ticket: Ticket):
        return len(embedq.gather("children", [child.call()], return_exceptions=True))

    handle = book.enqueue(Ticket(7))
    sandbox.advance("1h")
    refusal.clear()
    app.jobs.redrive([handle.id])
    assert (handle.result(), calls) == (1, ["child"])


def test_removing_the_validator_and_redriving_continues_after_the_sleep(path):
    pydantic = pytest.importorskip("pydantic")
    effects, now = [], [datetime.now(UTC)]

    class Strict(pydantic.BaseModel):
        at: datetime

        @pydantic.field_validator("at")
        @classmethod
        def is_future(cls, at):
            assert at > now[0], "is in the past"
            return at

    class Lenient(pydantic.BaseModel):
        at: datetime

    def declare(broker, model):
        @broker.job(name="remind")
        def remind(reminder: model):
            embedq.step("confirm", effects.append, "confirm")
            now[0] = reminder.at
            embedq.sleep("due", 0)
            embedq.step("send", effects.append, type(reminder))

        return remind

    with Broker(path, durability="normal") as broker:
        handle = declare(broker, Strict).enqueue(Strict(at=now[0] + timedelta(hours=1)))
        with pytest.raises(JobFailed, match=f"(?s){RESUMED}.*is in the past"):
            handle.result(TIMEOUT_S)
    with Broker(path, durability="normal") as broker:
        declare(broker, Lenient)
        broker.jobs.redrive([handle.id])
        broker.get_job(handle.id).result(TIMEOUT_S)
    assert effects == ["confirm", Lenient]


@pytest.mark.parametrize(("error", "attempts"), [(KeyError(), 3), (ValueError(), 1)])
def test_job_without_a_journal_is_not_reported_as_resumed(app, sandbox, error, attempts):
    @app.job(retry=THREE_TIMES)
    def book(ticket: Ticket):
        pass

    handle = book.enqueue(Ticket(7))
    refusal.append(error)
    sandbox.advance("1h")
    status = handle.status()
    assert (status.state, len(status.failures)) == ("failed", attempts)
    assert "resumed" not in status.reason


@pytest.mark.parametrize("error", [ConnectionError(), Retry("1h")], ids=["error", "Retry"])
def test_temporary_error_of_a_validator_is_retried(app, sandbox, error):
    @app.job(retry=THREE_TIMES)
    def book(ticket: Ticket):
        embedq.sleep("pause", 1)

    handle = book.enqueue(Ticket(7))
    sandbox.run_until_idle()
    refusal.append(error)
    sandbox.advance(2)
    assert handle.status().state == "retrying"
    refusal.clear()
    handle.result()


def test_valid_arguments_need_no_journal(app, monkeypatch):
    @app.job
    def book(ticket: Ticket):
        return ticket.number

    monkeypatch.setattr(Admin, "job_journal", None)
    assert book.enqueue(Ticket(7)).result() == 7


# Pools


@dataclass
class Document:
    name: str

    def __post_init__(self):
        (folder() / self.name).stat()


def publish(document: Document) -> str:
    embedq.step("copy", (folder() / "copy").touch, exist_ok=False)
    return embedq.wait_for("title", str)


async def apublish(document: Document) -> str:
    await embedq.astep("copy", (folder() / "copy").touch, exist_ok=False)
    return await embedq.await_for("title", str)


def declare(broker, pool, function):
    retry = RetryPolicy(max_attempts=2, base=0)
    return broker.job(function, name="publish", pool=pool, concurrency=1, retry=retry)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("pool", "function", "role"),
    [("process", publish, "host"), (None, apublish, "client"), (None, publish, "client")],
)
def test_each_pool_reports_the_resumption(job_folder, pool, function, role):
    with ExitStack() as stack:
        if role == "client":
            stack.enter_context(Broker(folder() / "q.db", durability="normal")).wait_until_served()
        broker, job = deploy(declare, pool, function)
        stack.enter_context(broker)
        (draft := folder() / "draft").touch()
        handle = job.enqueue(Document("draft"))
        wait_until(lambda: handle.status().state == "suspended")
        draft.unlink()
        handle.signal("title", "Prices")
        wait_until(lambda: handle.status().finished)
        status = handle.status()
        assert (status.state, status.error.type) == ("failed", "FileNotFoundError")
        assert RESUMED in status.reason
        draft.touch()
        broker.jobs.redrive([handle.id])
        assert handle.result(TIMEOUT_S) == "Prices"


worker_broker = declare_in_worker()
