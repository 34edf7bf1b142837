"""Refuse a message body that would silently lose data on its way to the consumer."""

from contextlib import suppress
from functools import lru_cache
from typing import Any, Final

from embedq.errors import InvalidPayload
from embedq.payload import BYTES, JSON, TEXT, decode, encode, encode_error, unsupported_type
from embedq.serialization.loss_screen import Verdict, screen_for
from embedq.serialization.losses import BinaryAsTextError, LostKeyError, losses
from embedq.serialization.roundtrip import RoundTripError
from embedq.support.imports import imported_module
from embedq.support.type_hints import class_of, field_names, plain_members

_UNDECODABLE: Final = object()


class BodyCheck:
    """Checks the bodies of one class against one queue type."""

    def __init__(self, queue_type: object, cls: type) -> None:
        members = [Any] if queue_type is None else plain_members(queue_type)
        classes = [class_of(each) for each in members]
        bases = tuple(each for each in classes if field_names(each) is not None)
        # A consumer can annotate the subclass, and the stored body has all of its fields.
        is_subclass = issubclass(cls, bases) and cls not in classes
        is_own_class = is_subclass or (cls in bases and unsupported_type(queue_type) is not None)
        self._type = cls if is_own_class else Any if queue_type is None else queue_type
        self._is_decoded = Any not in members and unsupported_type(self._type) is None
        #: Returns the `Verdict` for a sequence of bodies.
        self.assess = screen_for(self._type, is_decoded=self._is_decoded).assess

    def verify(self, body: object, kind: int, data: bytes, verdict: Verdict) -> bytes:
        """Return the bytes to store for an encoded body, or raise InvalidPayload.

        A body that cannot be decoded is accepted, because its consumer dead-letters it.
        """
        if verdict is Verdict.CLEAR or kind == TEXT:
            return data
        received = self._decode(kind, data)
        if kind == BYTES:  # Bytes are stored unchanged, and can be the JSON of the queue's type.
            if type(received) is str:
                raise encode_error(body, BinaryAsTextError())
            return data
        if verdict is Verdict.AMBIGUOUS:
            with suppress(Exception):  # Comparisons are application code.
                if received == body:
                    return data
        loss = self._find_loss(body, data, received)
        if self._is_decoded and (loss or received is _UNDECODABLE or verdict is Verdict.AMBIGUOUS):
            data, loss = self._try_other_forms(body) or (data, loss)
        if loss is not None:
            raise encode_error(body, loss) from loss
        return data

    def _decode(self, kind: int, data: bytes) -> object:
        if self._is_decoded:
            with suppress(Exception):  # Validators are application code.
                return decode(kind, data, self._type)
        return _UNDECODABLE

    def _find_loss(self, body: object, data: bytes, received: object) -> RoundTripError | None:
        is_decoded = received is not _UNDECODABLE
        try:
            arrived = received if is_decoded else decode(JSON, data)
            errors = losses(body, arrived, self._type, is_decoded=is_decoded)
            first = next(errors, None)
            if isinstance(first, LostKeyError) and _has_stored_form(received, data):
                return next((e for e in errors if not isinstance(e, LostKeyError)), None)
        except InvalidPayload:  # A `msgspec.Raw` in the body is not JSON.
            return None
        except RecursionError:
            return RoundTripError("", "the value is nested too deeply")
        return first

    def _try_other_forms(self, body: object) -> tuple[bytes, None] | None:
        """Return another JSON form, for a model whose validators contradict its schema."""
        if imported_module("pydantic") is not None:
            with suppress(Exception):
                data = encode(body, self._type, exact=False)[1]
                if self._find_loss(body, data, self._decode(JSON, data)) is None:
                    return data, None
        return None


def _has_stored_form(received: object, data: bytes) -> bool:
    """Return whether decoding kept the stored values, so that a serializer made any change."""
    with suppress(InvalidPayload):
        return decode(*encode(received)) == decode(JSON, data)
    return False


_cached_check = lru_cache(maxsize=1024)(BodyCheck)


def body_check(queue_type: object, cls: type) -> BodyCheck:
    """Return the check for the instances of `cls` on a queue of the given type."""
    try:
        return _cached_check(queue_type, cls)
    except TypeError:  # The annotation is not hashable.
        return BodyCheck(queue_type, cls)
