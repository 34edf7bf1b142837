"""An error of the host is the same error at its client."""

from __future__ import annotations

from pathlib import Path

import pytest

from embedq.errors import EmbedqError, HostGone, LimitExceeded, NoHost, StoreInUse
from embedq.ipc import protocol
from embedq.ipc.protocol import error_from_wire, error_to_wire


def kinds(of: type[EmbedqError] = EmbedqError) -> list[type[EmbedqError]]:
    own = [of] if "code" in vars(of) and of.__module__.startswith("embedq") else []
    return own + [each for kind in of.__subclasses__() for each in kinds(kind)]


def carried(error: BaseException) -> EmbedqError:
    (answer,) = protocol.decode_responses(protocol.encode([error_to_wire(1, error)]))
    assert isinstance(answer, protocol.ErrorResponse)
    return error_from_wire(answer)


@pytest.mark.parametrize("kind", kinds(), ids=lambda kind: kind.__name__)
def test_every_error_class_round_trips(kind: type[EmbedqError]) -> None:
    error = kind("what happened", hint="what to do")
    there = carried(error)
    assert type(there) is kind
    assert (there.message, there.hint) == ("what happened", "what to do")
    assert there.retryable == error.retryable


def test_default_hint_and_details_round_trip() -> None:
    there = carried(StoreInUse("in use", pid=7, started_ms=5))
    assert isinstance(there, StoreInUse)
    assert (there.pid, there.details["started_ms"], there.hint) == (7, 5, StoreInUse.hint)
    assert carried(LimitExceeded("too much", limit="body_bytes")).details["limit"] == "body_bytes"


def test_unencodable_details_become_strings() -> None:
    error = EmbedqError("no", place=Path("/a"), what=object)
    told = carried(error).details
    assert (told["place"], "object" in str(told["what"])) == ("/a", True)


def test_unknown_error_code_becomes_embedq_error() -> None:
    there = error_from_wire(
        protocol.ErrorResponse(1, "of_a_later_release", "something new", "do this", {"a": 1})
    )
    assert type(there) is EmbedqError
    assert (there.message, there.hint, there.details) == ("something new", "do this", {"a": 1})


def test_unexpected_host_error_includes_its_type() -> None:
    there = carried(ZeroDivisionError("by zero"))
    assert "ZeroDivisionError: by zero" in there.message
    assert "log" in str(there.hint)


def test_connection_errors_are_retryable() -> None:
    assert HostGone.retryable
    assert NoHost.retryable
