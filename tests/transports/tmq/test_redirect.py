"""With `redirect=true`, a Redirect frame is relayed like a direct message."""

from __future__ import annotations

from dataclasses import replace

import pytest

from embedq.net import Identity
from tests.interop.tmq_client import CLIENT, Frame
from tests.transports.tmq.commands import sync

REDIRECT = 0x15


@pytest.mark.parametrize("target", [b"b", b"@type:x", b"@type:none", b"gone", b""])
@pytest.mark.parametrize("ttl", [16, 2, 1, 0])
@pytest.mark.parametrize("user", ["put", "consume"])
def test_redirect_has_the_effect_of_a_direct_message(connect, target, ttl, user):
    options = {"redirect": "true", "auth": lambda given: Identity("u", frozenset({given.name}))}
    sender = connect("a", {"hello": {"Client-Name": user}}, **options)
    receiver = connect("b", {"hello": {"Client-Name": "put", "Client-Type": "x"}}, **options)

    def effect(kind):
        sender.send(Frame(kind, 7, b"m", b"", target, b"body", wants_response=True, ttl=ttl))
        frames = [list(sync(each).inbox) for each in (sender, receiver)]
        sender.inbox.clear()
        receiver.inbox.clear()
        return frames

    statuses, relayed = effect(CLIENT)
    assert bool(relayed) == (user == "put" and ttl > 1 and target in (b"b", b"@type:x"))
    assert effect(REDIRECT) == [statuses, [replace(each, kind=REDIRECT) for each in relayed]]


def test_redirect_with_a_foreign_source_closes_the_connection(connect):
    sender, receiver = connect("a", redirect=True), connect("b", redirect=True)
    sender.send(Frame(REDIRECT, 7, b"m", b"other", b"b"))
    assert sender.is_closed()
    assert not sync(receiver).inbox


@pytest.mark.parametrize(("kind", "redirect"), [(REDIRECT, False), (0x00, True), (0x16, True)])
def test_other_frames_are_still_dropped(connect, listen, kind, redirect):
    sender, receiver = connect("a", redirect=redirect), connect("b", redirect=redirect)
    sender.send(Frame(kind, 7, b"m", b"a", b"b"))
    sync(sender)
    assert not sync(receiver).inbox
    assert listen(redirect=redirect).stats.counts["dropped type"] == 1
