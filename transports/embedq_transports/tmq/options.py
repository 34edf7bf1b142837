"""TMQ listener options, and how channels and queues inherit them."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Any, Final, Literal, cast

from embedq.limits import LIMITS
from embedq.net import Options, Site
from embedq_transports.tmq.callbacks import CallbackRunner
from embedq_transports.tmq.frames import TMQ_LIMITS, TmqLimits
from embedq_transports.tmq.payloads import QueueOptions, QueueStatus

_ACK_TIMEOUT_S: Final = 15.0
#: Default and maximum number of in-flight messages per queue.
_WINDOW, _MAX_WINDOW = 1_024, 65_535
#: Statuses in which the server delivers messages without a pull request.
PUSH_STATUSES: Final = frozenset({QueueStatus.ROUTE, QueueStatus.PUSH, QueueStatus.ROUND_ROBIN})


class ProducerAck(StrEnum):
    """When a producer receives a Delivery frame for its message.

    AUTO means ACKNOWLEDGED for queues with Request-Acknowledge, and STORED otherwise.
    """

    AUTO = "auto"
    STORED = "stored"  # When the message is durable, if the push has AC set.
    ACKNOWLEDGED = "acknowledged"  # When the first consumer acknowledges the message.
    NEVER = "never"


@dataclass(frozen=True, slots=True)
class ListenerConfig:
    """Parsed listener options. Durations are in seconds."""

    limits: TmqLimits
    options: QueueOptions
    order: Literal["auto", "little", "big"] = "auto"
    group: str = "default"
    create: bool = False
    #: Deliver pulled messages as Channel frames, for Twino 2.1.8 and earlier.
    pull_as_channel: bool = False
    replace: bool = False
    deliveries: ProducerAck = ProducerAck.AUTO
    redeliveries: int = LIMITS.attempts_max
    window: int = 1_024
    ping_s: float = 120.0
    response_timeout_s: float = 30.0
    redirect: bool = False
    on_response: CallbackRunner | None = None
    on_delivery: CallbackRunner | None = None

    @property
    def generate_ids(self) -> bool:
        """Whether the server generates ids for its own frames and for messages without one."""
        return self.options.use_message_id is not False


def merge_options(layers: Sequence[QueueOptions]) -> QueueOptions:
    """Merge option sets. For each option, the first layer that sets it wins."""
    values: dict[str, Any] = {}
    for layer in reversed(layers):
        for name in QueueOptions.__struct_fields__:
            value = getattr(layer, name)
            if value is not None:
                values[name] = value
    return QueueOptions(**values)


@dataclass(frozen=True, slots=True)
class QueueConfig:
    """The effective options of a queue. A timeout or limit of 0 is disabled."""

    status: QueueStatus
    needs_ack: bool
    ack_timeout_s: float
    wait_for_ack: bool
    first_only: bool
    generate_ids: bool
    hide_names: bool
    ttl_ms: int
    max_messages: int
    message_bytes: int
    deliveries: ProducerAck


def resolve_queue_config(layers: Sequence[QueueOptions], deliveries: ProducerAck) -> QueueConfig:
    """Resolve queue, channel and listener options, in that order of precedence."""
    merged = merge_options(layers)
    needs_ack = bool(merged.request_acknowledge)
    if deliveries is ProducerAck.AUTO:
        deliveries = ProducerAck.ACKNOWLEDGED if needs_ack else ProducerAck.STORED
    return QueueConfig(
        status=merged.queue_status or QueueStatus.PUSH,
        needs_ack=needs_ack,
        ack_timeout_s=(merged.acknowledge_timeout or 0) / 1000,
        wait_for_ack=needs_ack and bool(merged.wait_for_acknowledge),
        first_only=bool(merged.only_first_acquirer),
        generate_ids=merged.use_message_id is not False,
        hide_names=bool(merged.hide_client_names),
        ttl_ms=merged.message_timeout or 0,
        max_messages=merged.message_limit or 0,
        message_bytes=merged.message_size_limit or 0,
        deliveries=deliveries,
    )


def parse_config(options: Options, site: Site) -> ListenerConfig:
    """Parse the listener options. Raises InvalidOption."""
    payload = min(TMQ_LIMITS.payload_bytes, site.limits.message_bytes)
    order = options.choice("order", "auto", ("auto", "little", "big"))
    statuses = [status.value for status in QueueStatus if status is not QueueStatus.STOPPED]
    return ListenerConfig(
        limits=replace(TMQ_LIMITS, payload_bytes=payload),
        options=QueueOptions(
            queue_status=QueueStatus(options.choice("status", QueueStatus.PUSH.value, statuses)),
            request_acknowledge=options.flag("acknowledge", default=False),
            acknowledge_timeout=round(options.seconds("ack_timeout", _ACK_TIMEOUT_S) * 1000),
            use_message_id=options.flag("ids", default=True),
            hide_client_names=options.flag("hide_names", default=False),
        ),
        order=cast("Literal['auto', 'little', 'big']", order),
        group=options.text("group") or "default",
        create=options.flag("create", default=False),
        pull_as_channel=options.choice("pull", "response", ("response", "channel")) == "channel",
        replace=options.choice("duplicate", "refuse", ("refuse", "replace")) == "replace",
        deliveries=ProducerAck(options.choice("deliveries", "auto", list(ProducerAck))),
        redeliveries=options.number("redeliveries", LIMITS.attempts_max, 0, LIMITS.attempts_max),
        window=options.number("window", _WINDOW, 1, _MAX_WINDOW),
        ping_s=options.seconds("ping", 120.0),
        response_timeout_s=options.seconds("answers", 30.0),
        redirect=options.flag("redirect", default=False),
        on_response=_callback(options, site, "on_response"),
        on_delivery=_callback(options, site, "on_delivery"),
    )


def _callback(options: Options, site: Site, name: str) -> CallbackRunner | None:
    function = options.function(name)
    return None if function is None else CallbackRunner(site, name, function)
