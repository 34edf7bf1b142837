"""Programs that run their declarations again, or create a broker for each call."""

import gc
import sys
from contextlib import ExitStack
from unittest.mock import Mock

import pytest

from embedq import Broker, EmbedqError, InvalidOption
from embedq.node import backend
from embedq.node.client import Client
from embedq.node.sidecar_launcher import SidecarProcess
from tests.polling import wait_until

DECORATORS = {"job": "@broker.job", "consumer": "@broker.queue('q').consumer"}
CREATE = "broker = Broker(PATH)\n"
DECLARE = "{decorator}\ndef work(number: int) -> None: ...\n"
START = "stack.enter_context(broker)\n"
FACTORY = "def create():\n" + "".join(
    f"    {line}\n" for line in (CREATE + DECLARE + START).splitlines()
)
PROGRAMS = {
    "top level": CREATE + DECLARE + START,
    "started first": CREATE + START + DECLARE,
    "function": FACTORY + "create()\n",
}


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def namespace(stack, tmp_path):
    path = tmp_path / "q.db"
    return {"__name__": "page", "Broker": Broker, "PATH": path, "stack": stack}


@pytest.fixture(params=DECORATORS.values(), ids=DECORATORS)
def compiled(request):
    return lambda source: compile(source.format(decorator=request.param), "page.py", "exec")


@pytest.mark.parametrize("program", PROGRAMS.values(), ids=PROGRAMS)
@pytest.mark.parametrize("how", ["same code", "same namespace"])
def test_repeated_declarations_give_one_warning(compiled, namespace, caplog, program, how):
    code = compiled(program)
    for expected in (0, 1, 1):
        if how == "same code":  # as in a Streamlit rerun
            exec(code, dict(namespace))
        else:  # as in a reload or a notebook
            exec(compiled(program), namespace)
        assert len(caplog.messages) == expected
    assert "older definition of " in caplog.text
    assert "work" in caplog.messages[0]
    assert "stop()" in caplog.messages[0]


@pytest.mark.parametrize("how", ["factory", "stopped", "other file", "memory", "not started"])
def test_other_repetitions_give_no_warning(compiled, namespace, tmp_path, caplog, how):
    program = PROGRAMS["top level"]
    if how == "factory":
        exec(compiled(FACTORY + "create()\ncreate()\n"), namespace)
    elif how == "stopped":
        for _ in range(2):
            exec(compiled(program + "broker.stop()\n"), namespace)
    elif how == "not started":
        for source in (program, CREATE + DECLARE + "broker.queue('other').put(1)\nbroker.stop()"):
            exec(compiled(source), namespace)
    else:
        for name in "ab":
            path = ":memory:" if how == "memory" else tmp_path / name
            exec(compiled(program), namespace | {"PATH": path})
    assert caplog.messages == []


def test_factory_whose_handler_has_a_new_closure_gives_one_warning(compiled, namespace, caplog):
    source = FACTORY.replace("create()", "create(factor)").replace("...", "print(factor)")
    exec(compiled(source + "create(1)\ncreate(2)\ncreate(3)\n"), namespace)
    [message] = caplog.messages
    assert "older definition of " in message


def test_declaring_needs_no_main_module(namespace, monkeypatch):
    source = CREATE + "@broker.job\ndef double(number: int) -> int: return 2 * number\n" + START
    namespace["__name__"] = "__main__"
    with monkeypatch.context() as patch:
        patch.delitem(sys.modules, "__main__")
        patch.setattr(sys, "ps1", ">>> ", raising=False)
        exec(source, namespace)
        assert namespace["double"].enqueue(2).result(timeout=60) == 4
        with pytest.raises(InvalidOption, match="define it in a module"):
            namespace["broker"].job(namespace["double"].function, name="other", pool="process")


@pytest.mark.parametrize("starts", [False, True])
def test_brokers_that_stay_open_give_one_warning(tmp_path, stack, caplog, monkeypatch, starts):
    monkeypatch.setattr(backend, "_MANY_BROKERS", 3)
    for expected in (0, 0, 1, 1):
        broker = Broker(tmp_path / "q.db")
        stack.callback(broker.stop)
        if starts:
            broker.start()
        broker.queue("q").put(1)
        assert len(caplog.messages) == expected
    assert "with Broker(" in caplog.text


@pytest.mark.parametrize("how", ["stopped", "other file"])
def test_other_brokers_are_not_counted(tmp_path, stack, caplog, monkeypatch, how):
    monkeypatch.setattr(backend, "_MANY_BROKERS", 2)
    for number in range(2):
        broker = Broker(tmp_path / f"{number if how == 'other file' else 'q'}.db")
        stack.callback(broker.stop)
        broker.queue("q").put(1)
        if how == "stopped":
            broker.stop()
    assert caplog.messages == []


@pytest.fixture
def host(tmp_path):
    with Broker(tmp_path / "q.db") as broker:
        broker.wait_until_served()
        yield broker


@pytest.fixture
def closing(monkeypatch):
    """The clients whose closing has been requested."""
    clients, original = [], Client.close_in_background

    def close(client):
        clients.append(client.backend)
        original(client)

    gc.collect()
    monkeypatch.setattr(Client, "close_in_background", close)
    return clients


def is_connected(engine):
    try:
        engine.admin.queues()
    except EmbedqError:
        return False
    return True


def test_dropped_clients_are_closed(host, closing, caplog, monkeypatch):
    monkeypatch.setattr(backend, "_MANY_BROKERS", 3)
    for _ in range(3):
        Broker(host.holder.path).queue("q").put(1)
    assert len(closing) >= 2
    wait_until(lambda: not any(map(is_connected, closing)))
    assert caplog.messages == []


def test_dead_letters_and_deliveries_keep_their_client_open(host, closing):
    host.queue("q").put(1)
    delivery = Broker(host.holder.path).queue("q").get(5)
    dead = Broker(host.holder.path).queue("q").dead
    gc.collect()
    delivery.reject()
    assert (len(dead), closing) == (1, [])


def test_event_listener_keeps_its_client_open(host, closing, stack):
    client = Broker(host.holder.path)
    client.on("dead", print)
    stack.callback(client.holder.node.close)
    del client
    gc.collect()
    assert closing == []


def test_spark_options_keep_their_client_open(host, closing, stack):
    client = Broker(host.holder.path)
    client.queue("q").spark_options()
    stack.callback(client.holder.node.close)
    del client
    gc.collect()
    assert closing == []


def test_client_that_has_started_a_sidecar_stays_open(host, closing, stack):
    client = Broker(host.holder.path)
    client.holder.node._failover.host = Mock(spec=SidecarProcess)
    stack.callback(client.holder.node.close)
    del client
    gc.collect()
    assert closing == []


def test_consumer_of_a_broker_names_the_queue_method():
    with pytest.raises(AttributeError, match=r'@broker\.queue\("orders"\)\.consumer'):
        Broker(":memory:").consumer("q")


def test_frozen_program_refuses_a_sidecar(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "frozen", True, raising=False)
    with pytest.raises(InvalidOption, match="frozen program"):
        Broker(tmp_path / "q.db", sidecar=True).queue("q").put(1)
