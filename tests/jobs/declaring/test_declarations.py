"""The call that was enqueued is the call that runs, however the job is declared."""

import functools
import itertools
import sys
from dataclasses import dataclass
from datetime import date
from pathlib import PurePath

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


def consume_first(function):
    @functools.wraps(function)
    def wrapper(tenant, *args):
        return function(*args)

    return wrapper


def consume_typed(function):
    @functools.wraps(function)
    def wrapper(tenant: date, *args, **kwargs):
        assert tenant == date.min
        return function(*args, **kwargs)

    return wrapper


def consume_second(function):
    @functools.wraps(function)
    def wrapper(address, tenant, *args):
        return function(address, *args)

    return wrapper


def consume_by_slicing(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        return function(*args[1:], **kwargs)

    return wrapper


def consume_by_unpacking(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        _tenant, *rest = args
        return function(*rest, **kwargs)

    return wrapper


def combine_two(function):
    @functools.wraps(function)
    def wrapper(host, name, *args):
        return function(host + name, *args)

    return wrapper


def pass_as_keyword(function):
    @functools.wraps(function)
    def wrapper(folder, *args):
        return function(*args, folder=folder)

    return wrapper


def rename(function):
    @functools.wraps(function)
    def wrapper(url, target):
        return function(address=url.lower(), folder=target)

    return wrapper


def add_to_keywords(function):
    @functools.wraps(function)
    def wrapper(url, target, **kwargs):
        kwargs["folder"] = target
        return function(url, **kwargs)

    return wrapper


INBOX = PurePath("in")


def download(address: str, folder: PurePath = INBOX) -> str:
    return repr((address, folder))


@pytest.mark.parametrize("outer", [lambda function: function, pass_through], ids=["one", "two"])
@pytest.mark.parametrize(
    ("decorate", "args"),
    [
        (consume_first, ("acme", "a//b/")),
        (consume_first, (7, "a//b/", PurePath("out"))),
        (consume_typed, (date.min, "a//b/")),
        (consume_second, ("a//b/", 7, PurePath("out"))),
        (consume_by_slicing, ("acme", "a//b/")),
        (consume_by_unpacking, ("acme", "a//b/")),
        (rename, ("a//b/", PurePath("out"))),
        (add_to_keywords, ("a//b/", PurePath("out"))),
        (combine_two, ("a//", "b/")),
        (pass_as_keyword, (PurePath("out"), "a//b/")),
        (lambda function: consume_first(consume_first(function)), (1, 2, "a//b/")),
        (lambda function: consume_first(supply("a//b/")(function)), (1, PurePath("out"))),
        (lambda function: supply(1)(consume_first(function)), ("a//b/", PurePath("out"))),
    ],
    ids=itertools.count(),
)
def test_consumed_argument_does_not_shift_the_annotations(
    embedq_sandbox, idle, outer, decorate, args
):
    job = idle.job(outer(decorate(download)))
    assert job.enqueue(*args).result() == job(*args)


@pytest.mark.parametrize(
    "limit_key",
    [lambda tenant, address: tenant, lambda tenant, address, folder: tenant],
    ids=["2", "3"],
)
def test_limit_key_of_a_job_whose_decorator_consumes_an_argument(idle, limit_key):
    job = idle.job(consume_first(download), concurrency_per_key=1, limit_key=limit_key)
    assert job.enqueue("acme", "a").status().headers["limit-key"] == "acme"


@pytest.mark.slow
@pytest.mark.spark
@pytest.mark.parametrize(
    ("decorate", "args"),
    [(lambda function: function, ["db", 1]), (supply("db"), [1]), (consume_first, ["a", "db", 1])],
    ids=["plain", "supplied", "consumed"],
)
def test_spark_session_reaches_its_parameter_through_a_decorator(idle, decorate, args):
    function = decorate(lambda db, spark, day: (db, spark, day))
    job = idle.job(function, name="job", spark=lambda: None)
    args, kwargs = list(args), {}
    job.bind_spark("session", args, kwargs)
    assert job.function(*args, **kwargs) == ("db", "session", 1)


@pytest.mark.slow
@pytest.mark.spark
def test_spark_session_reaches_a_wrapper_that_gives_it_another_name(idle):
    def load(spark, day=0):
        return spark, day

    @functools.wraps(load)
    def wrapper(session, **kwargs):
        return load(spark=session, **kwargs)

    job = idle.job(wrapper, name="job", spark=lambda: None)
    assert job.enqueue(day=1).status().kwargs == {"day": 1}
    args, kwargs = [], {"day": 1}
    job.bind_spark("session", args, kwargs)
    assert job.function(*args, **kwargs) == ("session", 1)


class Table:
    @classmethod
    def prune(cls) -> str:
        return cls.__name__


class Carts(Table):
    pass


class Visits(Table):
    pass


@pytest.mark.parametrize("is_named", [False, True])
@pytest.mark.parametrize("has_own_queue", [False, True])
def test_inherited_class_method_keeps_the_schedule_of_each_class(
    embedq_sandbox, idle, is_named, has_own_queue
):
    for table in (Carts, Visits, Carts, Visits):  # repeated, as by an application factory
        job = idle.job(table.prune, **({"queue": table.__name__} if has_own_queue else {}))
        idle.schedule(every="1h", name=table.__name__ if is_named else None)(job)
    handles = [idle.jobs.run_schedule(each.name) for each in idle.jobs.schedules()]
    assert sorted(handle.result() for handle in handles) == ["Carts", "Visits"]


def test_schedule_of_a_new_object_replaces_only_one_with_its_name(embedq_sandbox, idle):
    for region, name in [("old", None), ("new", None), ("east", "east"), ("west", "west")]:
        idle.schedule(every="1h", name=name, args=[1])(idle.job(Account(region).charge))
    handles = [idle.jobs.run_schedule(each.name) for each in idle.jobs.schedules()]
    assert sorted(handle.result() for handle in handles) == ["east:1", "new:1", "west:1"]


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


def test_hint_for_a_generator(broker):
    def rows():
        yield 1

    with pytest.raises(InvalidOption) as caught:
        broker.job(rows)
    assert "yield" in caught.value.hint


def test_error_of_a_limit_key_function_names_the_option(broker):
    job = broker.job(lambda _tenant, _document: None, name="render", limit_key=lambda x: x)
    with pytest.raises(TypeError, match=r"limit_key of job 'render'.*\(_tenant, _document\)"):
        job.enqueue("a", 1)
