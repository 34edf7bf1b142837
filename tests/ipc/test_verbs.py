"""Encoding of Admin calls."""

from __future__ import annotations

from collections.abc import Iterator

import msgspec
import pytest

from embedq.broker.admin import Admin
from embedq.broker.engine import Engine
from embedq.broker.host import open_engine
from embedq.errors import InvalidPayload, QueueNotFound
from embedq.ipc.host.calls import is_serialized
from embedq.ipc.rpc import admin_proxy, encode_arguments, method_specs, rpc_handlers


@pytest.fixture
def desk() -> Iterator[Engine]:
    with open_engine(":memory:") as opened:
        yield opened


@pytest.fixture
def office(desk: Engine) -> Admin:
    verbs = rpc_handlers(desk.admin)

    def ask(verb: str, args: bytes, _repeat: object, progress) -> bytes:
        return verbs[verb](args, progress or (lambda _done, _total: None))

    return admin_proxy(ask)


def test_proxy_results_equal_direct_results(desk: Engine, office: Admin) -> None:
    told = office.declare("orders", {"max_attempts": 3})
    assert told == desk.admin.info("orders") == office.info("orders")
    group = office.group("orders", "audit", "beginning")
    assert group == desk.admin.group("orders", "audit")
    desk.put_many(desk.existing_queue("orders"), [b"a", b"b"])
    assert office.peek("orders", 5, 0) == desk.admin.peek("orders", 5, 0)
    assert office.queues() == ["orders"]
    assert office.queue_stats("orders").length == 2
    assert office.cancel("orders", [1]) == [1]


def test_only_range_reads_are_serialized(desk: Engine) -> None:
    verbs = rpc_handlers(desk.admin)
    assert [name for name, verb in verbs.items() if is_serialized(verb)] == ["feed_part"]


def test_progress_is_forwarded(desk: Engine, office: Admin) -> None:
    office.declare("orders", {})
    desk.put_many(desk.existing_queue("orders"), [b"x"] * 10)
    told: list[tuple[int, int]] = []
    assert office.purge("orders", progress=lambda done, total: told.append((done, total))) == 10
    assert told[-1][0] == 10


def test_errors_propagate(office: Admin) -> None:
    with pytest.raises(QueueNotFound):
        office.info("nothing")


@pytest.mark.parametrize("args", [b"", b"\xc1", b"\x90", msgspec.msgpack.encode([1, 2, 3])])
def test_malformed_arguments_are_rejected(desk: Engine, args: bytes) -> None:
    with pytest.raises(InvalidPayload, match="arguments of info"):
        rpc_handlers(desk.admin)["info"](args, lambda _done, _total: None)


def test_unknown_method_raises_attribute_error(office: Admin) -> None:
    with pytest.raises(AttributeError):
        office.nothing  # type: ignore[attr-defined]  # noqa: B018


def test_destructive_methods_are_non_idempotent() -> None:
    once = {name for name, form in method_specs().items() if not form.idempotent}
    assert once == {"cancel", "settle_by_id", "redrive", "purge_dead"}
    assert encode_arguments("group", "orders", "audit") == encode_arguments(
        "group", "orders", "audit", "auto"
    )


def test_trailing_default_arguments_are_omitted(desk: Engine, office: Admin) -> None:
    told = ("orders", "default", 1, "reject", "why")
    assert msgspec.msgpack.decode(encode_arguments("settle_by_id", *told)) == list(told)
    assert msgspec.msgpack.decode(encode_arguments("settle_by_id", *told, "ann")) == [*told, "ann"]
    office.declare("orders", {})
    group = office.group("orders", "default")
    desk.put_many(desk.existing_queue("orders"), [b"a", b"b"])
    office.settle_by_id(*told)
    office.settle_by_id("orders", "default", 2, "reject", "why", "ann")
    letters = [office.dead_letter(seq, group.id) for seq in (1, 2)]
    assert [each and each.moved_by for each in letters] == ["settle_by_id", "ann"]


def test_missing_arguments_are_rejected(desk: Engine) -> None:
    with pytest.raises(InvalidPayload, match="arguments of settle_by_id"):
        rpc_handlers(desk.admin)["settle_by_id"](
            msgspec.msgpack.encode(["orders", "default", 1]), lambda _done, _total: None
        )
