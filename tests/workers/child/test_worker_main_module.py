"""Process handlers in the `__main__.py` of a package, a directory or a zip application."""

from __future__ import annotations

import sys
import zipapp
from pathlib import Path

import pytest

from tests import processes
from tests.workers.process_app import records

pytestmark = pytest.mark.slow

HANDLERS = """
import dataclasses, os, time
from embedq import Broker

broker = Broker("app.db")

def note(*words):
    with open("out", "a") as file:
        print(*words, file=file)

@dataclasses.dataclass
class Order:
    number: int

@broker.job(pool="process")
def double(order: Order) -> int:
    return 2 * order.number

def ship(number: int) -> None:
    note("shipped", number)
"""
GUARDED = """
broker.queue("orders").consumer(pool="process")(ship)

if __name__ == "__main__":
    with broker:
        note("result", double.enqueue(Order(21)).result(timeout=50))
        broker.queue("orders").put(7)
        broker.queue("orders").join(timeout=50)
"""
COMMANDS = {"package": ["-m", "shop"], "directory": ["shop"], "zipapp": ["shop.pyz"]}


def run(folder: Path, kind: str, main: str) -> list[list[str]]:
    package = folder / "shop"
    package.mkdir()
    (package / "__init__.py").touch()
    (package / "handlers.py").write_text(HANDLERS)
    (package / "__main__.py").write_text(main)
    zipapp.create_archive(package, folder / "shop.pyz")
    processes.run([sys.executable, *COMMANDS[kind]], cwd=folder, timeout=120, check=True)
    return records(folder)


@pytest.mark.parametrize(
    ("kind", "head"),
    [*((kind, HANDLERS) for kind in COMMANDS), ("package", "from .handlers import *\n")],
    ids=[*COMMANDS, "only registered there"],
)
def test_handlers_of_a_guarded_main_module_run(tmp_path, kind, head):
    assert run(tmp_path, kind, head + GUARDED) == [["result", "42"], ["shipped", "7"]]


def test_unguarded_main_module_is_reported_once_and_not_run_again(tmp_path):
    main = """
note("run")
errors = []
broker.on("worker_refused", lambda notice: errors.append(notice.fields["error"]))
with broker:
    (pool,) = broker._runner.pools
    while not errors or pool.pids or pool._vacant_slots():
        time.sleep(0.01)
note(len(errors), "__main__.py" in errors[0])
"""
    assert run(tmp_path, "package", HANDLERS + main) == [["run"], ["1", "True"]]


def test_main_module_is_not_imported_for_the_handlers_of_another_module(tmp_path):
    main = """
from .handlers import *
note("run")
if __name__ == "__main__":
    with broker:
        note("result", double.enqueue(Order(21)).result(timeout=50))
"""
    assert run(tmp_path, "package", main) == [["run"], ["result", "42"]]
