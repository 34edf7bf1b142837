"""A program that ends with an exception uses an attempt for the messages that it has pulled."""

import asyncio
import subprocess
import sys
import threading
from contextlib import ExitStack, suppress

import click
import pytest

from embedq import Broker, Empty
from tests.processes import TIMEOUT_S


@pytest.fixture(params=["host", pytest.param("client", marks=pytest.mark.slow)])
def host(request):
    """Keeps a host open, if the program under test must be a client."""
    with ExitStack() as stack:

        def prepare(location, *bodies, **options):
            broker = stack.enter_context(Broker(location))
            broker.queue("numbers", int, **options).put_many(bodies)
            if request.param == "host":
                broker.stop()

        yield prepare


def state(location):
    """Return the next attempt of each waiting message, and the dead letters."""
    with Broker(location) as broker:
        numbers, attempts = broker.queue("numbers", int), {}
        while found := numbers.get_many(10):
            attempts |= {each.body: each.attempt for each in found}
            numbers.settle(found)
        return attempts, [int(letter.body) for letter in numbers.dead.list()]


def in_block(location, error):
    with Broker(location) as broker:
        broker.queue("numbers").get_many(2)
        raise error


def in_async_block(location, error):
    async def main():
        async with Broker(location) as broker:
            await broker.queue("numbers").aget_many(2)
            raise error

    asyncio.run(main())


def before_stop(location, error):
    broker = Broker(location)
    try:
        broker.queue("numbers").get_many(2)
        raise error
    finally:
        broker.stop()


def before_astop(location, error):
    async def main():
        broker = Broker(location)
        try:
            await broker.queue("numbers").aget_many(2)
            raise error
        finally:
            await broker.astop()

    asyncio.run(main())


@pytest.mark.parametrize("program", [in_block, in_async_block, before_stop, before_astop])
def test_exception_uses_an_attempt(host, location, program):
    host(location, 1, 2, 3)
    with pytest.raises(ValueError, match="invalid"):
        program(location, ValueError("invalid"))
    assert state(location) == ({1: 2, 2: 2, 3: 1}, [])


@pytest.mark.parametrize(
    "error",
    [KeyboardInterrupt(), SystemExit(1), Empty("no more"), click.Abort(), click.exceptions.Exit()],
    ids=repr,
)
def test_requested_exit_releases(host, path, error):
    host(path, 1)
    with pytest.raises(type(error)):
        in_block(path, error)
    assert state(path) == ({1: 1}, [])


@pytest.mark.parametrize(("code", "attempt"), [(1, 2), (0, 1)])
@pytest.mark.parametrize("kind", [SystemExit, click.exceptions.Exit])
def test_exit_code_after_a_caught_exception(host, path, kind, code, attempt):
    host(path, 1)
    error = kind(code)
    error.__context__ = ValueError("invalid")
    with pytest.raises(kind):
        in_block(path, error)
    assert state(path) == ({1: attempt}, [])


def test_clean_block_releases_while_an_earlier_exception_is_handled(host, path):
    host(path, 1)
    try:
        int("invalid")
    except ValueError:
        with Broker(path) as broker:
            broker.queue("numbers").get(0)
    assert state(path) == ({1: 1}, [])


def test_message_of_a_consumer_is_released(host, path):
    host(path, 1)
    is_running = threading.Event()
    broker = Broker(path, grace=0)

    @broker.queue("numbers").consumer
    def handle(number, delivery):
        is_running.set()
        delivery.cancelled.wait(TIMEOUT_S)

    with suppress(ValueError), broker:
        assert is_running.wait(TIMEOUT_S)
        int("invalid")
    assert state(path) == ({1: 1}, [])


@pytest.mark.parametrize(
    "options", [{"max_attempts": 1}, {"max_attempts": 2}, {"max_crashes": 1}], ids=str
)
def test_one_bad_message_does_not_dead_letter_the_others(host, path, options):
    host(path, 1, 0, 2, 3, **options)
    handled = []
    for _ in range(3):
        with suppress(ZeroDivisionError), Broker(path) as broker:
            while found := broker.queue("numbers", int).get_many(10):
                for delivery in found:
                    handled.append(6 // delivery.body)
                    delivery.ack()
    assert (sorted(handled), state(path)) == ([2, 3, 6], ({}, [0]))


@pytest.mark.parametrize("limit", [2, 3, 5])
def test_one_bad_message_spares_the_others_if_all_are_settled_at_the_end(host, path, limit):
    host(path, 1, 2, 0, 3, max_attempts=limit)
    handled = []
    for _ in range(limit + 1):
        with suppress(ZeroDivisionError), Broker(path) as broker:
            numbers = broker.queue("numbers", int)
            while found := numbers.get_many(10):
                handled += [6 // delivery.body for delivery in found]
                numbers.settle(found)
    assert (sorted(handled), state(path)) == ([2, 3, 6], ({}, [0]))


def test_one_exception_does_not_split_a_batch_into_single_messages(host, path):
    host(path, *range(50))
    with suppress(ConnectionError), Broker(path) as broker:
        broker.queue("numbers").get_many(50)
        raise ConnectionError
    with Broker(path) as broker:
        numbers = broker.queue("numbers", int)
        batches = [numbers.get_many(50, auto_ack=True) for _ in range(2)]
    assert [(each.body, each.attempt) for batch in batches for each in batch] == [
        (number, 2) for number in range(50)
    ]


def test_dead_letter_has_the_redacted_exception(host, path):
    host(path, 1, max_attempts=1)
    with (
        suppress(ValueError),
        Broker(path, redact=lambda text: text.replace("key", "*")) as broker,
    ):
        broker.queue("numbers").get(0)
        raise ValueError("invalid key")
    with Broker(path) as broker:
        (letter,) = broker.queue("numbers").dead.list()
    assert letter.reason == "crashed"
    assert letter.detail.endswith("ValueError: invalid *")


SCRIPT = """
import asyncio, code, sys
from embedq import Broker
numbers = Broker(sys.argv[1]).queue("numbers")
async def main():
    await numbers.aget(60)
    1 / 0
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("flags", "ending", "attempt"),
    [
        ([], "numbers.get(60); 1 / 0", 2),
        ([], "asyncio.run(main())", 2),
        ([], "numbers.get(60); sys.exit(1)", 1),
        ([], "numbers.get(60); raise KeyboardInterrupt", 1),
        ([], "numbers.get(60); code.InteractiveInterpreter().runsource('1 / 0')", 1),
        (["-i"], "numbers.get(60); 1 / 0", 1),
    ],
    ids=["exception", "asyncio", "exit", "interrupt", "reported only", "interactive"],
)
def test_exit_of_the_interpreter(host, path, flags, ending, attempt):
    host(path, 1)
    command = [sys.executable, *flags, "-c", f"{SCRIPT}{ending}", str(path)]
    done = subprocess.run(command, input=b"", capture_output=True, timeout=TIMEOUT_S, check=False)
    assert b"Exception ignored" not in done.stderr
    assert state(path) == ({1: attempt}, [])


def test_messages_without_any_limit_are_released(host, location):
    host(location, 1, 2, 3, max_attempts=None, max_crashes=0)
    with pytest.raises(ConnectionError):
        in_block(location, ConnectionError())
    assert state(location) == ({1: 1, 2: 1, 3: 1}, [])


@pytest.mark.parametrize("options", [{"max_attempts": None}, {"max_crashes": 0}])
def test_message_with_one_limit_uses_an_attempt(host, location, options):
    host(location, 1, **options)
    with pytest.raises(ConnectionError):
        in_block(location, ConnectionError())
    assert state(location) == ({1: 2}, [])


def test_last_attempt_behind_a_message_without_any_limit_is_released(host, location):
    host(location, 1, max_attempts=None, max_crashes=0)
    with Broker(location) as broker:
        broker.queue("numbers").put(2, max_attempts=1)
    with pytest.raises(ConnectionError):
        in_block(location, ConnectionError())
    assert state(location) == ({1: 1, 2: 1}, [])
