"""The calls of an office, carried between processes: one table, read from its methods.

Knows: how arguments and results become bytes, by the annotations of the methods.
Does not know: what a call does, how the bytes travel.

Arguments are only ever added at the end, with a default. One that has its default is not sent, so
that hosts which do not know it understand the call; one that is missing has its default.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from functools import cache
from typing import Any, NamedTuple, cast, get_type_hints

import msgspec

from embedq.broker.office import Office
from embedq.errors import InvalidPayload

#: Tells how far a call is: (done, in all).
OnProgress = Callable[[int, int], object]
#: Does a call: arguments and result are MessagePack.
Handler = Callable[[bytes, OnProgress], bytes]
#: Asks a host: (verb, arguments, may be repeated, progress) -> result.
Invoke = Callable[[str, bytes, bool, OnProgress | None], bytes]

_encode = msgspec.msgpack.Encoder(enc_hook=str).encode
_split = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode
#: Parameters that are no arguments of a call.
_NOT_SENT = frozenset({"self", "progress"})


class MethodSpec(NamedTuple):
    """What a call is made of."""

    signature: inspect.Signature
    decode_arguments: Callable[[bytes], tuple[Any, ...]]
    decode_result: Callable[[bytes], Any]
    has_progress: bool
    idempotent: bool

    def positional_arguments(
        self, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> tuple[Any, ...]:
        """Return the arguments but the progress, in order, without defaults at the end."""
        bound = self.signature.bind(None, *args, **kwargs)
        bound.apply_defaults()
        parameters = _wire_parameters(self.signature)
        values = [bound.arguments[each.name] for each in parameters]
        while values and values[-1] == parameters[len(values) - 1].default:
            values.pop()
        return tuple(values)


def _wire_parameters(signature: inspect.Signature) -> list[inspect.Parameter]:
    """Return the parameters of a call that travel."""
    return [each for name, each in signature.parameters.items() if name not in _NOT_SENT]


@cache
def method_specs() -> Mapping[str, MethodSpec]:
    """Return the form of every call, by name: the methods of the office and of its parts."""
    return {
        name: _method_spec(method)
        for name, method in inspect.getmembers(Office, inspect.isfunction)
        if not name.startswith("_")
    }


def _method_spec(method: Callable[..., Any]) -> MethodSpec:
    hints = get_type_hints(method)
    result = hints.pop("return")
    has_progress = hints.pop("progress", None) is not None
    signature = inspect.signature(method)
    required = [each.default is each.empty for each in _wire_parameters(signature)]
    minimum = max(
        (index + 1 for index, is_required in enumerate(required) if is_required), default=0
    )
    return MethodSpec(
        signature,
        _arguments_decoder(tuple(hints.values()), minimum),
        msgspec.msgpack.Decoder(result).decode,
        has_progress,
        not (hasattr(method, "once") or hasattr(method, "non_idempotent")),
    )


def _arguments_decoder(types: tuple[Any, ...], minimum: int) -> Callable[[bytes], tuple[Any, ...]]:
    """Return what reads arguments of these kinds, of which at least so many must be there."""
    decoders: dict[int, Callable[[bytes], tuple[Any, ...]]] = {}
    for count in range(minimum, len(types) + 1):
        wanted = tuple[types[:count]] if count else tuple[()]  # type: ignore[misc]
        decoders[count] = msgspec.msgpack.Decoder(cast("type[tuple[Any, ...]]", wanted)).decode

    def read(data: bytes) -> tuple[Any, ...]:
        # With a number of them that cannot be, the reader of all says what is wrong.
        return decoders.get(len(_split(data)), decoders[len(types)])(data)

    return read


def rpc_handlers(admin: Office) -> Mapping[str, Handler]:
    """Return the calls of an office as a server answers them."""
    return {name: _handler(getattr(admin, name), spec) for name, spec in method_specs().items()}


def _handler(method: Callable[..., Any], spec: MethodSpec) -> Handler:
    names = [name for name in spec.signature.parameters if name not in _NOT_SENT]

    def call(data: bytes, progress: OnProgress) -> bytes:
        try:
            values = spec.decode_arguments(data)
        except (msgspec.ValidationError, msgspec.DecodeError) as error:
            raise InvalidPayload(f"arguments of {method.__name__}: {error}") from error
        arguments = dict(zip(names, values, strict=False))
        if spec.has_progress:
            arguments["progress"] = progress
        return _encode(method(**arguments))

    call.__dict__["idempotent"] = spec.idempotent
    call.__dict__["serialized"] = hasattr(method, "in_turn") or hasattr(method, "serialized")
    return call


def encode_arguments(name: str, *args: Any) -> bytes:  # noqa: ANN401 - as the office says
    """Return the arguments of a call as they travel."""
    return _encode(method_specs()[name].positional_arguments(args, {}))


class _AdminProxy:
    """An office far away: its calls are asked of a host."""

    def __init__(self, invoke: Invoke) -> None:
        self._invoke = invoke

    def __getattr__(self, name: str) -> Callable[..., Any]:
        spec = method_specs().get(name)
        if spec is None:
            raise AttributeError(name)

        def call(*args: Any, **kwargs: Any) -> Any:  # noqa: ANN401 - as the office says
            progress = kwargs.pop("progress", None)
            data = _encode(spec.positional_arguments(args, kwargs))
            return spec.decode_result(self._invoke(name, data, spec.idempotent, progress))

        return call


def admin_proxy(invoke: Invoke) -> Office:
    """Return an office whose calls are asked of a host."""
    return cast("Office", _AdminProxy(invoke))
