"""Errors for the spellings of other task queues name an equivalent that works."""

import copy
import inspect
import pickle
import re
import sqlite3
import threading
import traceback
from contextlib import closing
from datetime import timedelta
from unittest import mock

import pytest

import embedq
import embedq.testing
from embedq import Broker, InvalidOption, Job, JobHandle, RetryPolicy
from embedq.app.options import PutOptions, QueueOptions
from embedq.jobs.declaring.job import EnqueueOptions
from embedq.jobs.declaring.options import JobOptions
from embedq.support.equivalents import EQUIVALENTS, hints, misspelled
from embedq.support.unknown_names import FOREIGN_ATTRIBUTES
from embedq.workers.consumer.options import ConsumerOptions
from tests.polling import wait_until
from tests.processes import TIMEOUT_S

EXAMPLES = sorted(
    {
        code
        for rows in EQUIVALENTS.values()
        for hint in rows.values()
        for code in re.findall("`([^`]+)`", hint)
    }
)
#: These examples need a running broker or a real database.
RUN = "broker.run()"
OUTBOX = [
    "broker.outbox(database).create_table()",
    "job.using(transaction=connection).enqueue(*args)",
]


def double(number: int = 1) -> int:
    return 2 * number


@pytest.fixture
def objects(broker):
    job = broker.job(double)
    return {"Broker": broker, "Job": job, "JobHandle": job.enqueue()}


@pytest.mark.parametrize("scope", EQUIVALENTS)
def test_every_name_fails_with_its_hint_and_the_usual_exception(scope, objects):
    kind, use = {
        "broker.job": (InvalidOption, lambda name: objects["Broker"].job(print, **{name: 1})),
        "consumer": (InvalidOption, lambda n: objects["Broker"].queue("q").consumer(**{n: 1})),
        "job.using": (InvalidOption, lambda name: objects["Job"].using(**{name: 1})),
        "RetryPolicy": (TypeError, lambda name: RetryPolicy(**{name: 1})),
        "Broker": (TypeError, lambda name: Broker(**{name: 1})),
    }.get(scope, (AttributeError, lambda name: getattr(objects[scope[:-1]], name)))
    assert len(hints(scope)) == len(" ".join(EQUIVALENTS[scope]).split())
    for name, hint in hints(scope).items():
        with pytest.raises(kind) as caught:
            use(name)
        assert caught.type is kind
        printed = "".join(traceback.format_exception(caught.value))
        assert printed.endswith(f"{name!r}\nhint: {hint}\n")


@pytest.mark.parametrize("name", FOREIGN_ATTRIBUTES)
def test_no_foreign_attribute_exists_or_replaces_a_real_one(name, objects):
    instance, names = objects[name], FOREIGN_ATTRIBUTES[name].split()
    assert sorted(names) == sorted(hints(f"{name}."))
    source, spec = inspect.getsource(type(instance)), mock.create_autospec(instance)
    for each in names:
        assert not re.search(rf"def {each}\(|\n    {each} =", source)
        assert each not in dir(instance)
        assert not any(hasattr(target, each) for target in (instance, type(instance)))
        assert hasattr(spec, each) == (each == "return_value")  # Every mock has that one.
    assert not hasattr(type(instance), "__getattr__")  # It would slow down other attributes.


@pytest.mark.parametrize("code", [each for each in EXAMPLES if each not in (RUN, *OUTBOX)])
def test_example_runs(code, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with embedq.testing.Sandbox() as sandbox:
        broker = Broker("app.db")
        job = broker.job(double)
        handle = job.enqueue(1)
        names = {"embedq": embedq, "Broker": Broker, "RetryPolicy": RetryPolicy, "broker": broker}
        names |= {"job": job, "handle": handle, "job_id": handle.id, "calls": [job.call(1)]}
        names |= {"args": (1,), "kwargs": {}, "items": [1, 2], "queue": broker.queue("q")}
        names["when"] = sandbox.now + timedelta(hours=1)
        if code.startswith("@"):
            below = "@broker.job\n" * code.startswith("@broker.schedule")
            exec(f"{code}\n{below}def function(job=None): pass", names | {"__name__": __name__})
        elif re.match(r"raise |embedq\.(current_job|gather)", code):
            outer = broker.job(lambda: exec(code, names), name="outer", retry=RetryPolicy(1))
            handle = outer.enqueue()
            sandbox.run_until_idle()
            error = handle.status().error
            assert handle.status().finished
            assert error.type.endswith(".Retry") if code.startswith("raise") else error is None
        else:
            exec(code, names)


@pytest.mark.parametrize("method", ["enqueue", "call"])
def test_option_that_is_passed_as_an_argument(broker, method):
    use = getattr(broker.job(lambda number: number, name="plain"), method)
    for name in [*hints("job.using"), *EnqueueOptions.__annotations__]:
        with pytest.raises(TypeError) as caught:
            use(1, **{name: 1})
        assert hints("job.using").get(name, f"job.using({name}=") in str(caught.value)
    with pytest.raises(TypeError, match=r"using\(delay=60\)"):
        use(countdown=1)  # reported as a missing argument
    for function in (lambda n, countdown: countdown, lambda n, **named: named["countdown"]):
        job = broker.job(function, name=str(id(function)))
        assert job.enqueue(1, countdown=3).result(TIMEOUT_S) == 3
        with pytest.raises(TypeError) as caught:
            getattr(job, method)(countdown=3)
        assert "hint" not in str(caught.value)


def test_examples_with_an_outbox_and_a_running_broker(tmp_path):
    assert {RUN, *OUTBOX} <= set(EXAMPLES)
    broker = Broker(tmp_path / "q.db")
    names = {"broker": broker, "job": broker.job(double), "args": (4,)}
    names["database"] = lambda: sqlite3.connect(tmp_path / "app.db")
    exec(OUTBOX[0], names)
    thread = threading.Thread(target=exec, args=(RUN, names))
    thread.start()
    try:
        wait_until(lambda: broker.running)
        with closing(names["database"]()) as connection, connection:
            connection.execute("BEGIN IMMEDIATE")
            handle = eval(OUTBOX[1], names | {"connection": connection})
        assert handle.result(TIMEOUT_S) == 8
    finally:
        broker.stop()
        thread.join(TIMEOUT_S)


@pytest.mark.parametrize(
    ("typed", "expected"),
    [
        ("queeu", "did you mean queue=?"),
        ("time_out", "did you mean timeout=?"),
        ("Priority", "did you mean priority=?"),
        ("concurency_per_kye", "did you mean concurrency_per_key=?"),
        ("max_retires", "RetryPolicy(max_attempts="),
        *((name, "valid options") for name in ("max_rate", "max_tasks", "max_size", "date", "_")),
    ],
)
def test_only_a_typing_error_gets_a_suggestion(typed, expected, broker):
    with pytest.raises(InvalidOption) as caught:
        broker.job(double, **{typed: 1})
    assert expected in caught.value.hint


def test_no_option_is_taken_for_a_misspelling_of_another():
    kinds = (JobOptions, EnqueueOptions, QueueOptions, PutOptions, ConsumerOptions)
    names = {name for kind in kinds for name in kind.__annotations__}
    names |= {*inspect.signature(Broker).parameters, *inspect.signature(RetryPolicy).parameters}
    foreign = {name for scope in EQUIVALENTS if scope[-1] != "." for name in hints(scope)}
    found = {name: misspelled(name, names - {name}) for name in names | foreign}
    assert {name: other for name, other in found.items() if other} == {}


def test_subclasses_and_instances_can_define_the_names():
    class Mixin:
        def task(self):
            return "mixin"

    class App(Broker, Mixin):
        def __init__(self, *, conf):
            super().__init__(":memory:")
            self.conf = conf

        @property
        def enqueue(self):
            return self.missing

        def __getattr__(self, name):
            return "fallback" if name == "send_task" else object.__getattribute__(self, name)

    app = App(conf=1)
    assert (app.task(), App.task, app.conf, app.send_task) == ("mixin", Mixin.task, 1, "fallback")
    assert {"task", "conf", "enqueue"} <= set(dir(app))
    with pytest.raises(AttributeError, match="'missing'"):
        _ = app.enqueue


def test_copies_pickles_and_class_mocks_work(objects):
    assert copy.copy(objects["Job"])(2) == 4
    assert copy.copy(objects["JobHandle"]).id == objects["JobHandle"].id
    assert pickle.loads(pickle.dumps(RetryPolicy(base="20m"))) == RetryPolicy(base="20m")
    for cls in (Job, JobHandle):
        mock.create_autospec(cls)
    with pytest.raises(TypeError):
        mock.create_autospec(Broker)(unknown=1)
