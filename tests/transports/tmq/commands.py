"""The status codes of TMQ commands, and a command that waits for earlier frames."""

from __future__ import annotations

from tests.interop.tmq_client import TmqClient

OK, NOT_FOUND, UNAUTHORIZED, UNACCEPTABLE, DUPLICATE, LIMIT = 200, 404, 401, 406, 481, 482


def sync(client: TmqClient) -> TmqClient:
    """Wait for the client's pushes to be stored, by sending a command after them."""
    assert client.command(602, "no such channel") == NOT_FOUND
    return client
