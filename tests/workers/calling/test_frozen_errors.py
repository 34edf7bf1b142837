"""An error that refuses attribute assignments, such as a frozen dataclass, keeps its type."""

import asyncio
import os
import sys
from contextlib import contextmanager
from dataclasses import FrozenInstanceError, dataclass

import pytest

import embedq
from embedq import Broker, RetryPolicy
from tests.processes import PYTHONPATH, TIMEOUT_S, run
from tests.workers.frozen_errors import (
    FUNCTIONS,
    GIVES_UP,
    Declined,
    adecline,
    check_failure,
    decline,
    in_step,
    in_step_on_another_loop,
)


@dataclass(frozen=True, slots=True)
class Slotted(Exception):
    order: int


@pytest.fixture
def app(embedq_sandbox):
    return Broker("app.db")


@pytest.mark.parametrize("function", FUNCTIONS)
def test_job_in_a_sandbox(app, function):
    check_failure(app.job(function, retry=GIVES_UP, job_logs="info").enqueue())


@pytest.mark.parametrize("function", [in_step, in_step_on_another_loop])
def test_step_outside_a_job(function):
    with pytest.raises(Declined):
        function()


def test_caught_error_of_a_step_is_replayed(app):
    @app.job
    async def job():
        try:
            await embedq.astep.using(retry=GIVES_UP)("charge", adecline)
        except Declined as error:
            await embedq.asleep("pause", "1s")
            return error.order

    assert job.enqueue().result(TIMEOUT_S) == 7


@pytest.mark.parametrize("error", [Declined, Slotted])
@pytest.mark.parametrize("function", [decline, adecline])
def test_hooks_raise_and_receive_the_error(app, embedq_sandbox, function, error):
    seen = []

    def observe():
        try:
            yield
        except Exception as raised:
            seen.append(raised)
            raise

    async def pass_on():
        yield

    def translate():
        try:
            yield
        except Declined as raised:
            raise error(8) from raised

    for hook in (observe, pass_on, contextmanager(observe), translate):
        app.around_handler(hook)
    app.job(function, retry=RetryPolicy(max_attempts=1)).enqueue()
    (attempt,) = embedq_sandbox.run_until_idle()
    assert [*seen, attempt.error] == [error(8)] * 3
    assert attempt.error.__context__ == Declined(7)


def test_assignment_by_a_hook_is_still_an_error(app, embedq_sandbox):
    @app.around_handler
    def annotate():
        try:
            yield
        except Declined as error:
            error.order = 8

    app.job(decline).enqueue()
    assert type(embedq_sandbox.run_until_idle()[0].error) is FrozenInstanceError


@dataclass
class Order:
    is_valid = True

    def __post_init__(self):
        if not self.is_valid:
            decline()


def test_validator_of_a_resumed_job(app, embedq_sandbox, monkeypatch):
    @app.job(retry=GIVES_UP)
    def job(order: Order):
        embedq.sleep("pause", "1s")

    handle = job.enqueue(Order())
    embedq_sandbox.run_until_idle()
    monkeypatch.setattr(Order, "is_valid", False)
    check_failure(handle)


def test_limit_key(app):
    @dataclass(frozen=True)
    class WrongType(TypeError):
        pass

    def key():
        raise WrongType

    with pytest.raises(WrongType):
        app.job(decline, limit_key=key, fair=True).enqueue()


@pytest.mark.parametrize(
    "start", [Broker.run, Broker.start, lambda broker: asyncio.run(broker.__aenter__())]
)
def test_start_hook(start):
    broker = Broker(":memory:")
    broker.on_worker_start(decline)
    with pytest.raises(Declined):
        start(broker)
    broker.stop()


INSTRUMENTED = """
import logging, sentry_sdk
from sentry_sdk.integrations.logging import LoggingIntegration
from opentelemetry.sdk.trace import SpanProcessor, TracerProvider
from embedq import Broker, tracing
from tests.polling import wait_until
from tests.workers.frozen_errors import FUNCTIONS, GIVES_UP, check_failure, decline
from tests.workers.sentry_transport import MemoryTransport

class Printer(SpanProcessor):
    def on_end(self, span):
        print(span.attributes.get("error.type"), flush=True)

provider, transport = TracerProvider(), MemoryTransport()
provider.add_span_processor(Printer())
tracing.enable(provider)
sentry_sdk.init(
    transport=transport, auto_enabling_integrations=False, release="test",
    integrations=[LoggingIntegration(event_level=logging.ERROR)],
)
broker = Broker("q.db")
options = dict(retry=GIVES_UP, concurrency=1, **%r)
jobs = [broker.job(FUNCTIONS[0], queue="async", **options)]
jobs += [broker.job(each, queue="mixed", **options) for each in FUNCTIONS[1:]]

@broker.queue("rows").consumer(batch=2, **options)
def load(rows: list[int]):
    decline()

if __name__ == "__main__":
    with broker:
        for job in jobs:
            check_failure(job.enqueue())
        broker.queue("rows").put(1)
        (letter,) = wait_until(broker.queue("rows").dead.list)
        assert len(letter.attempts) == 1
    types = [event["exception"]["values"][-1]["type"] for event in transport.events]
    assert types == ["Declined"] * 6, types
"""


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"pool": "process"}], ids=["default", "process"])
def test_pools_with_tracing_and_sentry(tmp_path, options):
    (tmp_path / "main.py").write_text(INSTRUMENTED % options)
    env = os.environ | {"PYTHONPATH": PYTHONPATH}
    done = run([sys.executable, "main.py"], cwd=tmp_path, env=env, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert done.stdout.count("Declined") == 6
