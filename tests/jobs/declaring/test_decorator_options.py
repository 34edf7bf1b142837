"""A decorator with shared options, and the types that a checker infers for jobs."""

import sys

import pytest

from embedq import Broker, InvalidOption
from tests import processes
from tests.checkout import ROOT

#: With --strict, a `type: ignore` on a line without that error is itself an error.
PROGRAM = """
from typing import Any, assert_type
from embedq import Broker, gather

broker = Broker("app.db")
job = broker.job(timeout="1m")

class Session: ...

@broker.job(spark=Session, spark_session="isolated")
def count(spark: Session, limit: int) -> int:
    return limit

@job(spark=Session)
async def last(limit: int, *, spark: Session) -> int:
    return limit

@job(timeout="30m")
def invoice(order: int) -> str:
    return "invoice"

@job(priority=1)(timeout=None)
async def mail(order: int) -> None: ...

options: dict[str, Any] = {}

@broker.job(**options)
def unpacked(order: dict[str, Any]) -> str:
    return "invoice"

assert_type(unpacked.enqueue({}).result(), str)
unpacked.enqueue(1)  # type: ignore[arg-type]
assert_type(count.enqueue(1000).result(), int)
assert_type(count(Session(), 1000), int)
assert_type(last.enqueue(1000).result(), int)
assert_type(mail.enqueue(1).result(), None)
assert_type(gather("same", [invoice.call(1)]), list[str])
gather("mixed", [invoice.call(1), mail.call(1), count.call(1)])
calls = [invoice.call(1), count.call(1)]
gather("variable", calls)
broker.jobs.enqueue_many(calls)
invoice.enqueue("one")  # type: ignore[arg-type]
job(timeuot=1)  # type: ignore[call-overload]
broker.job(spark=Session, timeuot=1)  # type: ignore[call-overload]
"""


def work(): ...


def test_further_options_take_precedence_and_do_not_change_the_decorator(embedq_sandbox):
    job = Broker(":memory:").job(queue="shared", timeout=60)
    declared = [
        job(name="long", timeout="30m")(work),
        job(name="unlimited")(timeout=None)(work),
        job(work, name="direct", timeout=5),
        job(name="empty")()(work),
        job(work),
    ]
    assert [each.options.timeout for each in declared] == [1800, None, 5, 60, 60]
    assert {each.queue for each in declared} == {"shared"}
    with pytest.raises(InvalidOption, match="timeuot"):
        job(timeuot=1)(work)
    with pytest.raises(InvalidOption, match="must be a function"):
        job(None)


@pytest.mark.long
def test_mypy_accepts_correct_calls_and_refuses_wrong_ones(tmp_path):
    path = tmp_path / "shop.py"
    path.write_text(PROGRAM, "utf-8")
    options = ["--config-file=", "--follow-imports=silent", f"--cache-dir={tmp_path / 'cache'}"]
    command = [sys.executable, "-m", "mypy", "--strict", *options, path]
    done = processes.run(command, cwd=ROOT, capture_output=True, text=True, timeout=240)
    assert done.returncode == 0, done.stdout + done.stderr
