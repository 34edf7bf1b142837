"""Calls that fail for the same reason get separate exceptions, which keep no other call alive."""

import asyncio
import gc
import threading
import traceback
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass

import pytest

from embedq import Broker, EmbedqError, StoreBusy, StoreClosed, StoreFailed
from embedq.broker.host import open_engine
from embedq.errors import copy_error
from tests.polling import wait_until
from tests.processes import TIMEOUT_S


@dataclass
class Upload:
    name: str


@pytest.fixture(params=["file", "memory"])
def host(request, path):
    broker = Broker(path if request.param == "file" else ":memory:", role="host")
    yield broker
    with suppress(EmbedqError):
        broker.stop()


def error_of(call) -> BaseException:
    with pytest.raises(Exception) as caught:  # noqa: PT011
        call()
    return caught.value


def test_each_call_after_a_failure_of_the_store_has_its_own_error(host):
    uploads = host.queue("uploads", Upload)
    uploads.put_many([Upload("a"), Upload("b")])
    delivery, job = uploads.get(0), host.job(name="job")(lambda: None)
    handle = job.enqueue()
    cause = OSError("simulated")
    host.backend.abort("a test", cause)
    calls = {
        "put": lambda: uploads.put(Upload("a")),
        "put with options": lambda: uploads.put(Upload("a"), priority=1),
        "put_many": lambda: uploads.put_many([Upload("a")] * 2),
        "aput": lambda: asyncio.run(uploads.aput(Upload("a"))),
        "get": lambda: uploads.get(0),
        "ack": delivery.ack,
        "peek": uploads.peek,
        "purge": uploads.purge,
        "join": lambda: uploads.join(0),
        "enqueue": job.enqueue,
        "status": handle.status,
    }
    for name, call in calls.items():
        errors = [error_of(call) for _ in range(3)]
        assert len(set(map(id, errors))) == 3, name
        assert {(type(each), each.__cause__) for each in errors} == {(StoreFailed, cause)}, name


def test_refused_puts_are_not_kept_in_memory(host):
    uploads = host.queue("uploads", Upload)
    uploads.put(Upload("first"))
    host.backend.abort("a test", OSError("simulated"))
    references = []
    for _ in range(10):
        body = Upload("refused")
        references.append(weakref.ref(body))
        with pytest.raises(StoreFailed):
            uploads.put(body)
    del body
    gc.collect()
    assert sum(each() is not None for each in references) <= 1  # the writer keeps its last batch


def test_each_read_and_write_of_a_stopped_store_has_its_own_error(location):
    with open_engine(location, maintenance=False) as engine:
        queue = engine.queue("uploads")
        engine.abort("a test", OSError("simulated"))
        calls = [lambda: engine.put(queue, b""), lambda: engine.peek(queue)]
        errors = [error_of(call) for call in calls * 2]
    assert set(map(type, errors)) == {StoreFailed}
    assert len(set(map(id, errors))) == 4


def test_each_call_to_a_closed_engine_has_its_own_error(engine):
    queue = engine.queue("uploads")
    engine.close()
    first, second = (error_of(lambda: engine.put(queue, b"")) for _ in range(2))
    assert isinstance(first, StoreClosed)
    assert first is not second


@pytest.mark.parametrize("error_class", [StoreBusy, RuntimeError])
def test_each_caller_of_a_failed_commit_has_its_own_error(engine, monkeypatch, error_class):
    queue, store, writer = engine.queue("uploads"), engine.store, engine.writer
    is_held, release = threading.Event(), threading.Event()

    def fail_commit(_ops):
        store.refused += 1
        raise error_class("simulated")

    def hold_lock():
        with writer.lock:
            is_held.set()
            release.wait(TIMEOUT_S)

    with monkeypatch.context() as patch, ThreadPoolExecutor(4) as threads:
        patch.setattr(store, "commit", fail_commit)
        threads.submit(hold_lock)
        assert is_held.wait(TIMEOUT_S)
        puts = [threads.submit(engine.put, queue, b"") for _ in range(3)]
        wait_until(lambda: len(writer._tasks) >= 2)
        release.set()
        errors = [put.exception(TIMEOUT_S) for put in puts]
    assert set(map(type, errors)) == {error_class}
    assert len(set(map(id, errors))) == 3


def test_async_puts_of_one_commit_have_their_own_errors(host):
    uploads = host.queue("uploads", bytes)
    uploads.put(b"")
    host.backend.abort("a test", OSError("simulated"))

    async def put_together():
        return await asyncio.gather(*(uploads.aput(b"") for _ in range(3)), return_exceptions=True)

    errors = asyncio.run(put_together())
    assert set(map(type, errors)) == {StoreFailed}
    assert len(set(map(id, errors))) == 3


def test_copy_shares_no_mutable_state():
    error = StoreFailed("failed", hint="restart", planned=True)
    error.add_note("first")
    duplicate = copy_error(error)
    assert (str(duplicate), duplicate.details) == (str(error), error.details)
    duplicate.add_note("second")
    duplicate.details.clear()
    assert (error.__notes__, error.details) == (["first"], {"planned": True})


def test_copy_of_an_unexpected_error_shows_its_origin():
    def origin():
        raise KeyError("simulated")

    frames = traceback.extract_tb(copy_error(error_of(origin)).__traceback__)
    assert frames[-1].name == "origin"
