"""Select the codec for the result of a step."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from functools import lru_cache
from types import BuiltinFunctionType, FunctionType, MethodType, NoneType
from typing import Any, Final

from embedq.jobs.encoding.results import StepCodec
from embedq.jobs.encoding.values import UNTYPED, ValueCodec, result_codec

_UNTYPED_STEP: Final = StepCodec(UNTYPED)
_SIMPLE_CODECS: Final[dict[object, StepCodec]] = {
    Any: _UNTYPED_STEP,
    **dict.fromkeys((None, "None"), StepCodec(ValueCodec(NoneType))),
    **dict.fromkeys((bool, "bool"), StepCodec(ValueCodec(bool))),
    **dict.fromkeys((int, "int"), StepCodec(ValueCodec(int))),
    **dict.fromkeys((float, "float"), StepCodec(ValueCodec(float))),
    **dict.fromkeys((str, "str"), StepCodec(ValueCodec(str))),
}
_SIMPLE_ANNOTATIONS: Final = frozenset(map(type, _SIMPLE_CODECS))


def step_codec(function: Callable[..., object]) -> StepCodec:
    """Return the codec for the result of a step."""
    # Each run replays all steps, often with new closures, and `inspect.signature` is slow.
    if type(function) is MethodType:
        function = function.__func__
    if type(function) is FunctionType and not function.__dict__:
        try:
            annotation = function.__annotations__.get("return", Any)
        except Exception:  # noqa: BLE001  # Python 3.14 evaluates annotations on access
            annotation = ()
        if type(annotation) in _SIMPLE_ANNOTATIONS and (codec := _SIMPLE_CODECS.get(annotation)):
            return codec
    elif type(function) is BuiltinFunctionType:
        return _UNTYPED_STEP
    function = getattr(function, "__func__", function)
    # Caching a closure or a partial would keep the objects that it refers to alive.
    if inspect.isfunction(function) and function.__closure__ is None:
        return _cached_step_codec(function)
    return _step_codec(function)


def _step_codec(function: Callable[..., object]) -> StepCodec:
    return StepCodec(result_codec(function))


_cached_step_codec = lru_cache(maxsize=512)(_step_codec)
