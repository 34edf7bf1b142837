"""The call that was enqueued is the call that runs, however the job is declared."""

import functools
import sys
from dataclasses import dataclass
from datetime import date

import pytest

from embedq import InvalidOption
from tests import processes
from tests.processes import TIMEOUT_S


class Account:
    def __init__(self, region):
        self.region = region

    def charge(self, cents: int) -> str:
        return f"{self.region}:{cents}"


def charge(region, cents: int) -> str:
    return f"{region}:{cents}"


def supply(value):
    def decorate(function):
        @functools.wraps(function)
        def wrapper(*args, **kwargs):
            return function(value, *args, **kwargs)

        return wrapper

    return decorate


@pytest.mark.parametrize(
    "bind",
    [lambda region: Account(region).charge, lambda region: supply(region)(charge)],
    ids=["method", "wrapper"],
)
def test_each_call_runs_on_its_own_object(idle, bind, caplog):
    east = idle.job(bind("east")).using(unique_key="k")
    handles = [east.enqueue(1)]
    west = idle.job(bind("west")).using(unique_key="k")
    handles += [west.enqueue(2), east.using(unique_key="other").enqueue(3)]
    foreign = idle.queue(east.queue).put({"job": east.name, "args": [4]})
    idle.start()
    results = [each.result(TIMEOUT_S) for each in (*handles, idle.get_job(foreign.id))]
    assert results == ["east:1", "west:2", "east:3", "west:4"]
    assert "name=" in caplog.text


def test_method_binds_in_a_direct_call_and_cannot_be_enqueued(broker):
    class Archive:
        @broker.job
        def prune(self, keep_days: int = 7) -> int:
            return keep_days

        @classmethod
        @broker.job
        def create(cls, keep_days: int = 7) -> int:
            return keep_days

        @broker.job
        def count(days: int) -> int:  # noqa: N805
            return days

    assert (Archive().prune(365), Archive.create(365), Archive().count(365)) == (365, 365, 365)
    for job in (Archive().prune, Archive().prune.using(delay=1), Archive.prune, Archive.create):
        for method in (job.enqueue, job.call):
            with pytest.raises(InvalidOption, match="method"):
                method(365)
    assert broker.jobs.list() == []
    assert Archive().count.enqueue(3).result(TIMEOUT_S) == 3
    assert Archive.prune.enqueue(None, 3).result(TIMEOUT_S) == 3


def test_method_of_a_record_takes_the_record_as_an_argument(broker):
    broker_job = broker.job(Invoice.total)
    assert broker_job.enqueue(Invoice(4), 3).result(TIMEOUT_S) == 12


@dataclass
class Invoice:
    price: int

    def total(self: "Invoice", count: int) -> int:
        return self.price * count


def pass_through(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        return function(*args, **kwargs)

    return wrapper


def supply_explicitly(function):
    @functools.wraps(function)
    def wrapper(amount, order=0):
        return function("session", amount, order)

    return wrapper


def supply_indirectly(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        args = ("session", *args)
        return function(*args, **kwargs)

    return wrapper


def pass_through_indirectly(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        return functools.partial(function, *args, **kwargs)()

    return wrapper


def refund(session, amount: float, order: int = 0) -> str:
    return repr((session, amount, order))


@pytest.mark.parametrize(
    "decorate",
    [
        supply("session"),
        supply_explicitly,
        supply_indirectly,
        lambda function: pass_through(supply("session")(function)),
        lambda function: supply("session")(pass_through(function)),
        lambda function: supply("session")(pass_through_indirectly(function)),
    ],
    ids=["variadic", "explicit", "indirect", "inner", "outer", "outer of indirect"],
)
def test_supplied_argument_does_not_shift_the_annotations(broker, decorate):
    job = broker.job(decorate(refund))
    assert job.enqueue(9.5, 1042).result(TIMEOUT_S) == job(9.5, 1042) == "('session', 9.5, 1042)"


def book(tenant: str, user: str, day: date, note: str = "") -> str:
    return repr((tenant, user, day, note))


def test_arguments_after_supplied_ones_are_typed(broker):
    job = broker.job(supply("ann")(supply("acme")(book)))
    assert job.enqueue(date.min).result(TIMEOUT_S) == job(date.min)
    with pytest.raises(TypeError, match="day"):
        job.enqueue()


@pytest.mark.parametrize("decorate", [pass_through, pass_through_indirectly])
def test_decorator_that_supplies_nothing_keeps_the_conversions(broker, decorate):
    handle = broker.job(decorate(book)).enqueue("acme", "ann", "0001-01-01")
    assert handle.result(TIMEOUT_S) == book("acme", "ann", date.min)


SCRIPT = """
from datetime import date
from embedq import Broker
broker = Broker("q.db")

@broker.job(%s)
def mark(n: int) -> date:
    with open("ran", "a") as file:
        file.write(f"%s{n} ")
    return date.min

if __name__ == "__main__":
    mark.enqueue(1)
"""


def write_package(folder, name, options=""):
    (folder / name).mkdir()
    (folder / name / "__init__.py").touch()
    (folder / name / "tasks.py").write_text(SCRIPT % (options, name))


def python(folder, *args, env=None):
    done = processes.run(
        [sys.executable, *args], cwd=folder, env=env, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr
    return done


@pytest.mark.slow
@pytest.mark.parametrize("options", ["", "queue='shared'", "pool='process'"])
def test_worker_that_imports_a_script_runs_its_calls(tmp_path, options, release_envs):
    write_package(tmp_path, "shop", options)
    python(tmp_path, "shop/tasks.py", env=release_envs["0.2.0"])
    python(tmp_path, "shop/tasks.py")
    python(tmp_path, "-c", "from shop.tasks import *; mark.enqueue(2); broker.run(burst=True)")
    assert sorted((tmp_path / "ran").read_text().split()) == ["shop1", "shop1", "shop2"]


@pytest.mark.slow
def test_running_worker_picks_up_the_first_call_of_a_script(tmp_path):
    write_package(tmp_path, "shop")
    program = f"""
import subprocess, sys
from shop.tasks import *
with broker:
    subprocess.run([sys.executable, "shop/tasks.py"], check=True)
    [status] = broker.jobs.list()
    assert broker.get_job(status.id).result({TIMEOUT_S}) == date.min
"""
    python(tmp_path, "-c", program)


@pytest.mark.slow
def test_queue_of_a_script_is_not_created_by_workers(tmp_path):
    write_package(tmp_path, "shop", "pool='process'")
    module = tmp_path / "shop" / "tasks.py"
    module.write_text(
        module.read_text().replace("    return", "    broker.jobs.list()\n    return")
    )
    program = f"""
from shop.tasks import *
with broker:
    mark.enqueue(1).result({TIMEOUT_S})
    assert [queue.name for queue in broker.queues] == [mark.name]
"""
    python(tmp_path, "-c", program)


@pytest.mark.slow
def test_scripts_with_the_same_name_in_two_packages_are_not_confused(tmp_path):
    for name in ("shop", "billing"):
        write_package(tmp_path, name, "retry=__import__('embedq').RetryPolicy(1)")
        python(tmp_path, f"{name}/tasks.py")
    python(tmp_path, "-c", "from shop.tasks import *; broker.run(burst=True)")
    assert (tmp_path / "ran").read_text() == "shop1 "
