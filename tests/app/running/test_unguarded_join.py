"""`join` in a program whose worker processes can never start."""

import sys

import pytest

from tests.processes import run

pytestmark = pytest.mark.slow

PROGRAM = """
import asyncio
from embedq import Broker
from embedq.app.running import join

join.WARN_AFTER_S = 0.05
broker = Broker("q.db")
queue = broker.queue("q")

@queue.consumer(pool="process")
def work(number): ...

with broker:
    queue.put(1)
    {call}
"""


@pytest.mark.parametrize("call", ["broker.join()", "asyncio.run(queue.ajoin())"])
def test_join_raises_without_a_main_guard(tmp_path, call):
    (tmp_path / "main.py").write_text(PROGRAM.format(call=call))
    done = run([sys.executable, "main.py"], cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 1
    error = done.stderr.partition("QueueError: ")[2]
    assert "queue 'q' still has messages" in error
    assert "__main__" in error
