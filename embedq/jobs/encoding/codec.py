"""Encode job calls as JSON, and decode their arguments by annotation."""

from __future__ import annotations

import inspect
import operator
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import cached_property, lru_cache
from itertools import islice
from typing import Any, Final, NamedTuple

import msgspec

from embedq.broker.jobs.calls import JOB_TIMEOUT
from embedq.errors import InvalidPayload
from embedq.jobs.encoding.value_codec import UNTYPED, DeferredCodec, ValueCodec, find_tuples
from embedq.jobs.encoding.values import annotation_codec, result_codec
from embedq.jobs.encoding.wrappers import POSITIONAL, CallerView, caller_view
from embedq.jobs.status import JobStatus
from embedq.payload import earlier_json
from embedq.workers.consumer.signature import inspect_signature

_PLAIN_MAX: Final = 64


class Call(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """The body of a job's message. The arguments remain encoded until their types are known.

    Attributes:
        instance: Which of the objects that share the job's name runs the call, starting at 1.
            0 means the last one.
        imported_as: For a script inside a package, the job's name when the script is imported.
        offset: The number of leading parameters that a decorator is assumed to supply.
        typed: The positions and keywords, or True for all, that are also decoded by an annotation
            that only type checkers see. Other arguments with such an annotation are plain JSON.
        handles_failure: The only argument is the `JobStatus` for a failure handler.
        zones: The position or keyword of each argument that has time zones, and their type tree.
        traits: Describes the object of a method. See `embedq.jobs.declaring.owners`.
        call_timeout: The seconds, or null, that replace the job's timeout.
        tuples: The position or keyword of each argument that has tuples without an annotation,
            and where they are. See `embedq.jobs.encoding.untyped`.
    """

    job: str
    args: list[msgspec.Raw] = []
    kwargs: dict[str, msgspec.Raw] = {}
    instance: int = 0
    imported_as: str = ""
    offset: int = 0
    typed: list[int | str] | bool = False
    handles_failure: bool = False
    zones: list[tuple[int | str, Any]] = []
    traits: list[list[int]] = []
    call_timeout: msgspec.Raw = JOB_TIMEOUT
    tuples: list[tuple[int | str, Any]] = []


parse_call = msgspec.json.Decoder(Call).decode
_encode = msgspec.json.Encoder().encode
_new_call: Callable[..., Call] = Call  # also takes arguments that are not encoded yet


def with_timeout(body: bytes, call_timeout: msgspec.Raw) -> bytes:
    """Return the body of a call with another `Call.call_timeout`."""
    return _encode(msgspec.structs.replace(parse_call(body), call_timeout=call_timeout))


def _failed_job(data: msgspec.Raw) -> JobStatus:
    try:
        return msgspec.json.decode(data, type=JobStatus)
    except msgspec.DecodeError as error:
        message = f"the argument of a failure handler is not the status of a job: {error}"
        raise InvalidPayload(message) from None


class _Plan(NamedTuple):
    """How to convert calls with one number of positional arguments and one set of keywords."""

    #: The codec of each position and keyword, and its name in errors.
    codecs: dict[int | str, tuple[ValueCodec, str]]
    #: Combinations of argument classes that are known to need no conversion.
    plain: set[tuple[type, ...]]
    #: The `plain_decoder` of each position and then each keyword, or None unless all have one.
    decoders: list[Callable[[msgspec.Raw], Any]] | None


class CallCodec:
    """Converts the calls of one job. The worker supplies the parameter named `injected`.

    Annotations are resolved on first use, so they can refer to names that are defined later.
    """

    def __init__(self, name: str, function: Callable[..., object], injected: str | None) -> None:
        self._name = name
        self._function = function
        self._injected = injected
        self._plan = lru_cache(maxsize=64)(self._make_plan)
        #: The fields of `Call` that identify the function together with its name.
        self.instance = 0
        self.traits: Callable[[], list[list[int]]] = list
        self.imported_as = ""
        #: The name of the result in errors and warnings.
        self.result_name = f"the return value of job {name!r}"

    @cached_property
    def _view(self) -> CallerView:
        view = caller_view(self._function)
        if self._injected is None or any(each.name == self._injected for each in view.parameters):
            return view
        # A wrapper has renamed the injected parameter, so only its position identifies it.
        parameters = inspect_signature(self._function).parameters.values()
        return CallerView(list(parameters), is_complete=False)

    @cached_property
    def signature(self) -> inspect.Signature:
        """The parameters that the caller provides."""
        return self._signature_of(self._view.parameters)

    @cached_property
    def _undecorated(self) -> inspect.Signature:
        return self._signature_of(inspect_signature(self._function).parameters.values())

    def signature_for(self, callback: Callable[..., object]) -> inspect.Signature:
        """Return `signature`, or that of the undecorated function if `callback` expects that."""
        caller, inner = self.signature.parameters, self._undecorated.parameters
        if caller.keys() != inner.keys():
            try:
                expected = inspect_signature(callback)
                if not (inner.keys() - caller.keys()).isdisjoint(expected.parameters):
                    return self._undecorated
                if len(caller) > len(inner):
                    expected.bind_partial(*(x for x in caller.values() if x.kind in POSITIONAL))
            except TypeError:
                return self._undecorated
            except ValueError:  # Some built-in functions have no signature.
                pass
        return self.signature

    def inject(self, value: object, args: list[Any], kwargs: dict[str, Any]) -> None:
        """Add the value of the injected parameter to the arguments of a call."""
        for index, each in enumerate(self._view.parameters):
            if each.name == self._injected:
                if each.kind in POSITIONAL and index <= len(args):
                    args.insert(index, value)
                else:
                    kwargs[each.name] = value

    def _signature_of(self, parameters: Iterable[inspect.Parameter]) -> inspect.Signature:
        kept = [each for each in parameters if each.name != self._injected]
        # A wrapper's parameter with a default can precede required ones.
        return inspect.Signature(kept, __validate_parameters__=False)

    @cached_property
    def result(self) -> ValueCodec:
        """The codec for the return value."""
        return result_codec(self._function, is_job=True)

    def _parameter_codec(self, parameter: inspect.Parameter) -> ValueCodec:
        return annotation_codec(
            parameter.annotation, self._function, optional=parameter.default is None
        )

    def _make_plan(self, offset: int, count: int, *keywords: str) -> _Plan:
        try:
            bound = self.signature.bind(*range(-offset, count), **{key: key for key in keywords})
        except TypeError as error:
            text = f"invalid arguments for job {self._name!r}: {error}"
            if "unexpected keyword argument 'transaction'" in text:
                text += "; to enqueue in a transaction, call job.using(transaction=...).enqueue()"
            elif hasattr(self._function, "__wrapped__"):
                text += (
                    "; if a decorator changes the arguments, declare the job on a plain function "
                    "that calls the decorated one"
                )
            raise TypeError(text) from None
        codecs = {}
        for name, keys in bound.arguments.items():
            codec = self._parameter_codec(self.signature.parameters[name])
            what = f"argument {name!r} of job {self._name!r}"
            if isinstance(keys, tuple | dict):  # *args or **kwargs
                for key in keys:
                    codecs[key] = (codec, what)
            else:
                codecs[keys] = (codec, what)
        keys_in_order: list[int | str] = [*range(count), *keywords]
        decoders = [each for key in keys_in_order if (each := codecs[key][0].plain_decoder)]
        return _Plan(codecs, set(), decoders if len(decoders) == len(keys_in_order) else None)

    def unknown_keywords(self, call: Call) -> list[str]:
        """Return the keywords of a call that the function does not accept."""
        parameters = self.signature.parameters.values()
        if any(each.kind is each.VAR_KEYWORD for each in parameters):
            return []
        names = {x.name for x in parameters if x.kind in {x.POSITIONAL_OR_KEYWORD, x.KEYWORD_ONLY}}
        return [key for key in call.kwargs if key not in names]

    def defaults(self) -> dict[str, Any]:
        """Return the default of each parameter that has one, as a JSON value if possible."""
        parameters = self.signature.parameters.values()
        found = {each.name: each.default for each in parameters if each.default is not each.empty}
        for name, value in found.items():
            with suppress(InvalidPayload):
                found[name] = msgspec.json.decode(UNTYPED.encode(value, name, exact=False))
        return found

    def encode_failure_call(self) -> bytes:
        """Return the body to which the host adds a `JobStatus`. Raises TypeError."""
        self.signature.bind(None)
        return _encode(
            Call(
                self._name,
                [],
                {},
                self.instance,
                self.imported_as,
                handles_failure=True,
                traits=self.traits(),
            )
        )

    def encode(self, args: Sequence[object], kwargs: Mapping[str, object]) -> bytes:
        """Return the message body for a call. Raises TypeError or InvalidPayload."""
        plan = self._plan(0, len(args), *kwargs)
        classes = (
            (*map(type, args), *map(type, kwargs.values())) if kwargs else (*map(type, args),)
        )
        if classes in plan.plain:
            try:
                return _encode(
                    _new_call(
                        self._name,
                        [*args],
                        kwargs,
                        self.instance,
                        self.imported_as,
                        traits=self.traits(),
                    )
                )
            except ValueError:  # a lone surrogate, or an integer with too many digits
                pass  # reported below, with the name of the argument
        try:
            call = self._call(0, args, kwargs)
        except InvalidPayload:
            call = None
        tuples = None
        if call is None:  # outside the handler, so that an error is not chained to the first
            positional = [plan.codecs[key][0].normalize(each) for key, each in enumerate(args)]
            named = {key: plan.codecs[key][0].normalize(each) for key, each in kwargs.items()}
            call = self._call(0, positional, named)
            tuples = find_tuples(dict(enumerate(args)), dict(enumerate(positional)))
            tuples += find_tuples(kwargs, named)
        keys = (*range(len(args)), *kwargs)
        if all(cls in plan.codecs[key][0].scalars for key, cls in zip(keys, classes, strict=True)):
            if len(plan.plain) < _PLAIN_MAX:
                plan.plain.add(classes)
        elif self._offsets and self._changes(call, args):
            for offset in self._offsets:
                with suppress(TypeError, InvalidPayload):
                    shifted = self._call(offset, args, kwargs)
                    if not self._changes(shifted, args):
                        return _encode(shifted)
        return _encode(msgspec.structs.replace(call, tuples=tuples) if tuples else call)

    @cached_property
    def _offsets(self) -> range:
        """How many leading arguments a decorator may supply without its source code showing it.

        Only parameters without a JSON type are candidates, such as a database session.
        """
        if self._view.is_complete:
            return range(0)
        count = 0
        for each in self.signature.parameters.values():
            if each.kind not in POSITIONAL or self._parameter_codec(each).is_typed:
                break
            count += 1
        return range(1, count + 1)

    def _changes(self, call: Call, args: Sequence[object]) -> bool:
        """Return whether a positional argument would arrive as another class."""
        return [*map(type, self.decode(call)[0])] != [*map(type, args)]

    def _call(self, offset: int, args: Sequence[object], kwargs: Mapping[str, object]) -> Call:
        codecs = self._plan(offset, len(args), *kwargs).codecs
        typed: list[int | str] = []
        zones: list[tuple[int | str, Any]] = []

        def raw(key: int | str, value: object) -> msgspec.Raw:
            codec, what = codecs[key]
            if isinstance(codec, DeferredCodec):
                data, tree, is_typed = codec.encode_argument(value, what)
                if is_typed:
                    typed.append(key)
            else:
                data, tree = codec.encode_zoned(value, what) or (codec.encode(value, what), None)
            if tree is not None:
                zones.append((key, tree))
            return msgspec.Raw(data)

        positional = [raw(index, value) for index, value in enumerate(args)]
        named = {key: raw(key, value) for key, value in kwargs.items()}
        return Call(
            self._name,
            positional,
            named,
            self.instance,
            self.imported_as,
            offset,
            typed or False,
            zones=zones,
            traits=self.traits(),
        )

    def earlier_body(self, call: Call) -> bytes:
        """Return a call as in stored data of 0.3.0 and 0.4.0. Only pydantic models differ."""
        positional, named = [*call.args], {**call.kwargs}
        with suppress(Exception):  # validators and serializers are application code
            args, kwargs = self.decode(call)
            for index, value in enumerate(args):
                positional[index] = msgspec.Raw(earlier_json(value) or positional[index])
            for key, value in kwargs.items():
                named[key] = msgspec.Raw(earlier_json(value) or named[key])
        return _encode(msgspec.structs.replace(call, args=positional, kwargs=named))

    def decode(self, call: Call) -> tuple[list[Any], dict[str, Any]]:
        """Return the arguments of a call. Raises TypeError or InvalidPayload."""
        if call.handles_failure:
            return [_failed_job(each) for each in call.args], {}
        offset = call.offset if call.offset and call.offset in self._offsets else 0
        codecs, _, decoders = self._plan(offset, len(call.args), *call.kwargs)
        if decoders is not None and not call.tuples:
            try:
                if not call.kwargs:
                    return [*map(operator.call, decoders, call.args)], {}
                values = map(operator.call, decoders, [*call.args, *call.kwargs.values()])
                return [*islice(values, len(call.args))], dict(
                    zip(call.kwargs, values, strict=True)
                )
            except msgspec.DecodeError:
                pass  # reported below, with the name of the argument
        typed = codecs if call.typed is True else call.typed or ()
        zones, tuples = dict(call.zones), dict(call.tuples)
        args: list[Any] = []
        kwargs: dict[str, Any] = {}
        items: list[tuple[int | str, msgspec.Raw]] = [*enumerate(call.args), *call.kwargs.items()]
        for key, data in items:
            codec, what = codecs[key]
            if type(codec) is DeferredCodec and key not in typed:
                codec = UNTYPED
            value = codec.decode_tree(data, zones.get(key), what, only_zones=True)
            if key in tuples:
                value = codecs[key][0].restore_tuples(value, tuples[key])
            if isinstance(key, str):
                kwargs[key] = value
            else:
                args.append(value)
        return args, kwargs
