"""The event catalogue and dispatcher."""

import ast
import logging
import string
import threading
from pathlib import Path

import pytest

from embedq import InvalidOption
from embedq.clock import VirtualClock
from embedq.telemetry.catalogue import CATALOGUE, COUNTED, FIELDS
from embedq.telemetry.events import BACKLOG, Events, Notice
from embedq.telemetry.log_entries import LogEntry

ROOT = Path(__file__).resolve().parents[2]


@pytest.fixture
def events():
    hub = Events(VirtualClock())
    yield hub
    hub.close()


def emitted(source: str) -> list[tuple[str, set[str]]]:
    """Find the calls of emit("name", field=…) in a program."""
    found = []
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Call(
                func=ast.Attribute(attr="emit"),
                args=[ast.Constant(value=str(name))],
                keywords=given,
            ):
                found.append((name, {word.arg or "**" for word in given} - {"times"}))
            case _:
                continue
    return found


@pytest.mark.slow
def test_every_emit_in_the_product_names_an_event_and_fields_of_the_catalogue():
    calls = [
        call
        for path in (ROOT / "embedq").rglob("*.py")
        for call in emitted(path.read_text(encoding="utf-8"))
    ]
    for name, fields in calls:
        assert fields <= {*CATALOGUE[name].fields, "**"}, name


def test_the_search_for_emits_would_notice_a_wrong_field():
    assert emitted("a.events.emit('dead', times=3, body=1)") == [("dead", {"body"})]


def test_texts_use_only_their_fields_and_no_event_carries_a_body():
    for name, spec in CATALOGUE.items():
        used = {field for _, field, _, _ in string.Formatter().parse(spec.text) if field}
        assert used <= set(spec.fields), name
        assert "body" not in spec.fields
        assert spec.note
        assert spec.level_name


def test_listener_receives_events_until_it_is_removed(events):
    got: list[Notice] = []
    off = events.on("paused", got.append)
    events.emit("paused", queue="orders")
    events.emit("resumed", queue="orders")
    assert events.flush()
    off()
    off()
    events.emit("paused", queue="orders")
    assert events.flush()
    assert [(notice.name, notice.queue, notice.text) for notice in got] == [
        ("paused", "orders", "queue 'orders' was paused")
    ]


def test_event_text_escapes_control_characters(events, caplog):
    got: list[Notice] = []
    events.on("dead", got.append)
    detail = "bell \a, red \x1b[31m, turned \u202e, half \ud800\nnext"
    events.emit("dead", queue="q", group="g", id="1", seq=1, reason="rejected", detail=detail)
    assert events.flush()
    (notice,) = got
    shown = r"(bell \x07, red \x1b[31m, turned \u202e, half \ud800" "\n  next)"
    assert notice.text.endswith(shown)
    assert notice.fields["detail"] == detail
    assert caplog.messages[-1] == notice.text
    events.emit("not_served", path="p", detail=detail)
    events.log(LogEntry("embedq", logging.WARNING, detail))
    assert events.flush()
    assert [shown[1:-1] in text for text in caplog.messages] == [True, True, True]


def test_listener_can_filter_by_queue_or_receive_all_events(events):
    one: list[Notice] = []
    everything: list[Notice] = []
    events.on("paused", one.append, queue="orders")
    events.on("*", everything.append)
    events.emit("paused", queue="other")
    events.emit("paused", queue="orders")
    events.emit("put", queue="orders")
    events.emit("stopped", path="x.db")
    assert events.flush()
    assert [notice.queue for notice in one] == ["orders"]
    assert [notice.name for notice in everything] == ["paused", "paused", "stopped"]


def test_listeners_run_in_order_on_one_other_thread(events):
    seen: list[tuple[object, int]] = []
    events.on("released", lambda n: seen.append((n.fields["count"], threading.get_ident())))
    for number in range(100):
        events.emit("released", queue="q", group="g", count=number)
    assert events.flush()
    assert [number for number, _ in seen] == list(range(100))
    assert {thread for _, thread in seen}.isdisjoint({threading.get_ident()})


@pytest.mark.parametrize("error", [ValueError("no"), SystemExit(3), KeyboardInterrupt()])
def test_a_listener_that_raises_is_logged_and_the_next_one_is_called(events, caplog, error):
    def broken(notice: Notice) -> None:
        raise error

    got: list[Notice] = []
    events.on("paused", broken)
    events.on("paused", got.append)
    with caplog.at_level(logging.ERROR, "embedq"):
        events.emit("paused", queue="a")
        events.emit("paused", queue="b")
        assert events.flush()
    assert [notice.queue for notice in got] == ["a", "b"]
    assert len([r for r in caplog.records if "listener" in r.getMessage()]) == 2


def test_the_log_has_the_fields_of_the_event(events, caplog):
    with caplog.at_level(logging.INFO, "embedq"):
        events.emit("redriven", queue="orders", count=3, by="ann")
        events.emit("released", queue="orders", group="g", count=1)  # DEBUG is not enabled.
        assert events.flush()
    (record,) = [r for r in caplog.records if r.name == "embedq"]
    assert record.__dict__["event"] == "redriven"
    assert record.__dict__["embedq"] == {"queue": "orders", "count": 3, "by": "ann"}
    assert record.getMessage() == "queue 'orders': 3 dead letters were redriven by ann"


def test_unobserved_events_are_counted_without_starting_a_thread(events):
    events.emit("released", queue="a", group="g", count=5, times=5)
    events.emit("released", queue="b", group="g", count=1)
    events.emit("put", queue="a", times=7)
    events.add_source(lambda: {("put", "a"): 1})
    assert events._thread is None
    assert events.count("released") == 6
    assert events.count("released", "b") == 1
    assert events.count("put", "a") == 8


def test_slow_listener_causes_drops_and_does_not_block_emit(events):
    gate = threading.Event()
    events.on("released", lambda _: gate.wait(30))
    for _ in range(BACKLOG + 50):
        events.emit("released", queue="q", group="g", count=1)
    assert events.dropped >= 40
    assert events.count("released") == BACKLOG + 50
    gate.set()
    assert events.flush()


def test_invalid_listener_is_rejected(events):
    with pytest.raises(InvalidOption, match="deed"):
        events.on("deed", print)
    with pytest.raises(InvalidOption):
        events.on("put", print)

    async def listener(notice):
        """Nothing."""

    with pytest.raises(InvalidOption):
        events.on("dead", listener)
    with pytest.raises(InvalidOption):
        events.on("dead", 3)


def test_events_are_only_counted_after_close(events):
    got: list[Notice] = []
    events.on("paused", got.append)
    events.emit("paused", queue="a")
    events.close()
    events.emit("paused", queue="a")
    assert len(got) == 1
    assert events.count("paused") == 2
    assert CATALOGUE["put"].level == COUNTED


def test_documented_fields_match_the_catalogue():
    assert set(FIELDS) == {field for spec in CATALOGUE.values() for field in spec.fields}


def test_dispatcher_survives_a_log_filter_that_raises(events, monkeypatch):
    def fail(record):
        raise MemoryError

    monkeypatch.setattr(logging.getLogger("embedq"), "filters", [fail])
    received = []
    events.on("released", received.append)
    events.emit("store_full", path="a", detail="b")
    events.emit("released", queue="q", group="g", count=1)
    assert events.flush(60)
    assert (len(received), events.dropped) == (1, 1)
