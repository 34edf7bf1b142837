"""Compare the PHPMQ codec with a golden vector."""

from embedq_transports.phpmq.wire import (
    ClientWire,
    Event,
    Fault,
    FaultCode,
    Form,
    ServerWire,
    encode,
)
from tests.transports.phpmq.vectors import Vector


def coded(events: list[Event]) -> list[Event | FaultCode]:
    return [event.code if isinstance(event, Fault) else event for event in events]


def wire_for(vector: Vector) -> ClientWire | ServerWire:
    return ClientWire(form=vector.form or Form()) if vector.from_server else ServerWire()


def assert_is_read(vector):
    wire = wire_for(vector)
    events = [event for piece in vector.pieces for event in wire.feed(piece)]
    assert coded([*events, *wire.end()]) == vector.events
    assert wire.form == vector.form


def assert_is_written(vector):
    written = b"".join(encode(message, vector.form) for message in vector.events)
    assert written == vector.data
