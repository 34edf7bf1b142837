"""A signal from Python keeps the standard types. Everything else sends and shows plain JSON."""

from contextlib import nullcontext
from dataclasses import dataclass
from datetime import datetime, time, timedelta
from decimal import Decimal
from typing import Annotated, Any

import msgspec
import pydantic
import pytest

import embedq
from embedq import Broker, InvalidPayload, LimitExceeded
from embedq.jobs.encoding.signals import decode_signal, encode_signal
from embedq.jobs.encoding.values import UNTYPED, type_codec
from embedq.jobs.inspection import actions
from embedq.limits import LIMITS
from tests.jobs.encoding.generated_values import BERLIN, START, Generator, Seasonal, exact_form
from tests.processes import TIMEOUT_S

VALUE = {7: b"a", "price": (Decimal("1.50"), {START})}
SHOWN = {"7": "YQ==", "price": ["1.50", [START.isoformat()]]}


@dataclass
class Week:
    start: datetime

    def __post_init__(self):
        self.end = self.start + timedelta(days=7)


class Order(pydantic.BaseModel):
    items: Annotated[list[Decimal], pydantic.AfterValidator(lambda items: items[:1])]


@pytest.fixture
def app(embedq_sandbox):
    return Broker("app.db")


def waiting(broker, kind=Any):
    return broker.job(lambda: repr(embedq.wait_for("x", kind)), name="wait").enqueue()


def test_generated_values_keep_their_types():
    for seed in range(400):
        _, value = Generator(seed, classes=False).case()
        received = decode_signal(UNTYPED, encode_signal(value, "signal"), "signal")
        assert exact_form(received) == exact_form(value), seed


@pytest.mark.parametrize("is_client", [False, True])
def test_wait_for_and_first_receive_the_types_and_the_status_shows_json(location, is_client):
    host = Broker(location, role="host", durability="normal")
    host.wait_until_served()
    broker = Broker(location) if is_client else host

    @broker.job
    def wait():
        return embedq.wait_for("x"), embedq.first("race", signals=["y"])[1]

    with host if is_client else nullcontext(), broker:
        handle = wait.enqueue()
        assert handle.signal("x", VALUE)
        assert [each.value for each in handle.status().signals] == [SHOWN]
        assert handle.signal("y", VALUE, dedup_key="event")
        assert exact_form(handle.result(TIMEOUT_S)) == exact_form((VALUE, VALUE))


@pytest.mark.parametrize(
    ("kind", "sent", "received"),
    [
        (dict[str, Any], {"a": (b"a",)}, {"a": (b"a",)}),
        (dict[str, str], {7: b"a"}, {"7": "YQ=="}),
        (list[int], (1, 2), [1, 2]),
        (str, START, START.isoformat()),
        (time, START.timetz(), time(9, tzinfo=BERLIN)),
        (Order, {"items": [Decimal(1), 2]}, Order(items=[1])),
        (Any, Week(START), {"start": START.isoformat()}),
    ],
)
def test_type_of_the_wait_decides_about_the_parts_that_it_names(app, kind, sent, received):
    handle = waiting(app, kind)
    handle.signal("x", sent)
    assert handle.result() == repr(received)


@pytest.mark.parametrize("sent", [Week(START), {"start": START}])
def test_constructor_sees_the_zone(sent):
    week = decode_signal(type_codec(Week), encode_signal(sent, "signal"), "signal")
    assert week.end.isoformat() == "2027-04-01T09:00:00+02:00"


@pytest.mark.parametrize(
    ("kind", "item"), [(bool, "yes"), (int, "5"), (int, True), (float, "1"), (datetime, 0)]
)
def test_strict_model_refuses_an_invalid_signal_that_has_a_zone(kind, item):
    class Approval(pydantic.BaseModel, strict=True):
        at: datetime
        item: kind

    data = encode_signal({"at": START, "item": item}, "signal")
    with pytest.raises(InvalidPayload, match="Input should be a valid"):
        decode_signal(type_codec(Approval), data, "signal")


def test_type_of_the_wait_can_remove_an_item_beside_a_zone():
    class Visit(pydantic.BaseModel):
        at: datetime
        notes: set[str]

    data = encode_signal({"at": START, "notes": [START, START, "late"]}, "signal")
    visit = decode_signal(type_codec(Visit), data, "signal")
    assert (visit.at.tzinfo, visit.notes) == (BERLIN, {START.isoformat(), "late"})


@pytest.mark.parametrize("key", [None, "event"])
def test_stored_json_is_read_as_before_and_equals_a_repeat_with_types(app, key):
    handle = waiting(app)
    actions.signal(app.backend, handle.id, "x", b'{"7": "YQ=="}', key)
    assert handle.signal("x", {7: b"a"})
    assert not handle.signal("x", {7: b"b"})
    assert handle.result() == repr({"7": "YQ=="})


def test_json_repeats_the_event_of_a_signal_with_types(app):
    handle = waiting(app)
    handle.signal("x", {7: b"a"}, dedup_key="event")
    outcome = actions.signal(app.backend, handle.id, "x", b'{"7": "YQ=="}', "event")
    assert outcome.name == "DUPLICATE"


def test_size_limits_count_the_json(app):
    handle, text = waiting(app), "a" * (LIMITS.signal_bytes - 4)
    with pytest.raises(LimitExceeded, match=f"has {LIMITS.signal_bytes + 1} bytes"):
        handle.signal("x", (text + "a",))
    assert handle.signal("x", (text,))
    assert handle.signal("y", (text[: 16 * 1024 - 4],))
    assert handle.signal("z", (text[: 16 * 1024 - 3],))
    assert [each.omitted for each in handle.status().signals] == [True, False, True]
    with pytest.raises(LimitExceeded, match="together with its types"):
        app.backend.admin.job_signal(handle._stored_seq(), "w", b"1\x1e" + b" " * (8 << 20), None)


def test_value_that_cannot_be_restored_is_refused(app):
    handle, cycle = waiting(app), []
    cycle.append(cycle)
    not_json = msgspec.Raw(b"{")
    for value in (cycle, {(1, object()): 1}, [object()], time(9, tzinfo=Seasonal()), not_json):
        with pytest.raises(InvalidPayload, match="cannot encode"):
            handle.signal("x", value)
    assert handle.status().signals == []
