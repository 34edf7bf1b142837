"""Stops a listener at a moment when its clients' input is unread."""

from __future__ import annotations

import asyncio

from embedq.net import shutdown
from tests.polling import wait_until

HOUR = 3_600
UNREAD, UNSTORED = "read all input", "had stored"


def send_at_stop(listener, send):
    """Call `send` on the listener thread, so that its input is unread when the stop begins."""
    site = listener.inner._site
    drain = site.drain

    async def send_and_drain(grace_s):
        send()
        return await drain(grace_s)

    site.drain = send_and_drain


def begin_stop(listener, send=lambda: None, grace=HOUR):
    """Start to stop a listener, and return once it has closed its listening sockets."""
    site = listener.inner._site
    send_at_stop(listener, send)
    listener.inner.begin_drain(grace)
    wait_until(lambda: not site._acceptor._bound)


def stop(listener, send=lambda: None, grace=HOUR):
    begin_stop(listener, send, grace)
    listener.close()


def keeps_waiting(listener):
    """Return whether the stop is still in progress after several of its checks."""
    for _ in range(5):
        listener.inner._network.run(asyncio.sleep(shutdown._POLL_S))
    return not listener.inner._draining.done()
