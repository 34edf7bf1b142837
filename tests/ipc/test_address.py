"""Validation of TCP addresses."""

import pytest

from embedq.ipc.address import is_address, is_endpoint


@pytest.mark.parametrize(
    "text", ["tcp://127.0.0.1:5555", "tcp://host-1.example:1", "tcp://[::1]:65535"]
)
def test_valid_address_is_accepted_for_bind_and_connect(text: str) -> None:
    assert is_address(text)
    assert is_endpoint(text, to_bind=True)
    assert is_endpoint(text, to_bind=False)


@pytest.mark.parametrize("text", ["tcp://*:5555", "tcp://127.0.0.1:0"])
def test_wildcards_are_accepted_only_for_bind(text: str) -> None:
    assert is_endpoint(text, to_bind=True)
    assert not is_endpoint(text, to_bind=False)


@pytest.mark.parametrize(
    "text",
    [
        *("tcp://", "tcp:/host:1", "tcp://host", "tcp://host:", "tcp://host:65536"),
        *("tcp://a b:1", "tcp://host:1/x", "tcp://::1:1", "tcp://host:\u0661"),
    ],
)
def test_malformed_address_is_rejected(text: str) -> None:
    assert is_address(text)
    assert not is_endpoint(text, to_bind=True)


@pytest.mark.parametrize("text", ["var/app.db", "/tcp/app.db", ":memory:", "tcp", "ipc://x"])
def test_path_is_not_an_address(text: str) -> None:
    assert not is_address(text)
