"""Encoding of Admin calls."""

from __future__ import annotations

import msgspec
import pytest

from embedq.broker.admin import Admin
from embedq.broker.engine import Engine
from embedq.errors import InvalidPayload, QueueNotFound
from embedq.ipc.host.calls import is_serialized
from embedq.ipc.rpc import admin_proxy, encode_arguments, method_specs, rpc_handlers


@pytest.fixture
def admin(engine: Engine) -> Admin:
    handlers = rpc_handlers(engine.admin)

    def request(method: str, args: bytes, _repeat: object, progress) -> bytes:
        return handlers[method](args, progress or (lambda _done, _total: None))

    return admin_proxy(request)


def test_proxy_results_equal_direct_results(engine: Engine, admin: Admin) -> None:
    values = admin.declare("orders", {"max_attempts": 3})
    assert values == engine.admin.info("orders") == admin.info("orders")
    group = admin.group("orders", "audit", "beginning")
    assert group == engine.admin.group("orders", "audit")
    engine.put_many(engine.existing_queue("orders"), [b"a", b"b"])
    assert admin.peek("orders", 5, 0) == engine.admin.peek("orders", 5, 0)
    assert admin.queues() == ["orders"]
    assert admin.queue_stats("orders").length == 2
    assert admin.cancel("orders", [1]) == [1]


def test_only_range_reads_are_serialized(engine: Engine) -> None:
    handlers = rpc_handlers(engine.admin)
    assert [name for name, method in handlers.items() if is_serialized(method)] == ["feed_part"]


def test_progress_is_forwarded(engine: Engine, admin: Admin) -> None:
    admin.declare("orders", {})
    engine.put_many(engine.existing_queue("orders"), [b"x"] * 10)
    values: list[tuple[int, int]] = []
    assert admin.purge("orders", progress=lambda done, total: values.append((done, total))) == 10
    assert values[-1][0] == 10


def test_errors_propagate(admin: Admin) -> None:
    with pytest.raises(QueueNotFound):
        admin.info("nothing")


@pytest.mark.parametrize("args", [b"", b"\xc1", b"\x90", msgspec.msgpack.encode([1, 2, 3])])
def test_malformed_arguments_are_rejected(engine: Engine, args: bytes) -> None:
    with pytest.raises(InvalidPayload, match="info"):
        rpc_handlers(engine.admin)["info"](args, lambda _done, _total: None)


def test_unknown_method_raises_attribute_error(admin: Admin) -> None:
    with pytest.raises(AttributeError):
        admin.nothing  # noqa: B018


def test_destructive_methods_are_non_idempotent() -> None:
    once = {name for name, spec in method_specs().items() if not spec.idempotent}
    assert once >= {"cancel", "settle_by_id", "redrive", "purge_dead"}
    assert encode_arguments("group", "orders", "audit") == encode_arguments(
        "group", "orders", "audit", "auto"
    )


def test_trailing_default_arguments_are_omitted(engine: Engine, admin: Admin) -> None:
    values = ("orders", "default", 1, "reject", "why")
    assert msgspec.msgpack.decode(encode_arguments("settle_by_id", *values)) == list(values)
    assert msgspec.msgpack.decode(encode_arguments("settle_by_id", *values, "ann")) == [
        *values,
        "ann",
    ]
    admin.declare("orders", {})
    group = admin.group("orders", "default")
    engine.put_many(engine.existing_queue("orders"), [b"a", b"b"])
    admin.settle_by_id(*values)
    admin.settle_by_id("orders", "default", 2, "reject", "why", "ann")
    letters = [admin.dead_letter(seq, group.id) for seq in (1, 2)]
    assert [each and each.moved_by for each in letters] == ["settle_by_id", "ann"]


def test_missing_arguments_are_rejected(engine: Engine) -> None:
    with pytest.raises(InvalidPayload, match="settle_by_id"):
        rpc_handlers(engine.admin)["settle_by_id"](
            msgspec.msgpack.encode(["orders", "default", 1]), lambda _done, _total: None
        )
