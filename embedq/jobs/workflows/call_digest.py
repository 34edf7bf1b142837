"""Detect that a resumed job passes other calls to a gather than it did in an earlier run.

A digest has one checksum for each parameter of each job, over the values of all calls. That allows
a deployment to rename a job, or to add or remove an argument in all of its calls, while workflows
are in progress. A second digest omits the fields that only have their default, so that a class can
gain or lose one. Any other difference means that the stored results belong to other calls.
"""

from __future__ import annotations

import inspect
import re
from collections import Counter
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain, combinations, islice
from typing import TYPE_CHECKING, Final, NamedTuple
from zlib import crc32

import msgspec

from embedq.jobs.encoding.codec import Call, parse_call
from embedq.jobs.workflows.default_fields import Omits, without_defaults
from embedq.jobs.workflows.item_order import ItemOrders, item_orders, unordered
from embedq.serialization.pydantic_dump import without_marks

if TYPE_CHECKING:
    from embedq.jobs.declaring.job import AnyJob

_split_items: Final = re.compile(rb"[][{},]").split
#: A digest with more parameters has a single checksum.
_PARAMETERS_MAX: Final = 200
#: Stored data up to 0.10.0 has no second digest. Its classes can have gained this many fields.
_ADDED_FIELDS_MAX: Final = 3
#: Limits the search for those fields. It tries at least `_FORMS_MIN` combinations.
_SEARCHED_CALLS_MAX: Final = 20_000
_FORMS_MIN: Final = 10


class _Argument(NamedTuple):
    checksum: int
    #: Whether all calls of the job have it.
    is_uniform: bool


class _Digest(msgspec.Struct, array_like=True, omit_defaults=True):
    """The checksum of the order of the jobs, and their arguments by position or keyword."""

    order: int
    jobs: dict[str, dict[str, _Argument]]
    #: The digest of the same calls without their default fields, if they have any.
    without_defaults: str = ""
    item_orders: ItemOrders = []
    #: The checksum of the objects on which methods run. It tells gathers with two names apart.
    objects: int = 0


_decode: Final = msgspec.json.Decoder(_Digest).decode


def digest_calls(bodies: Iterable[bytes]) -> str:
    """Return the digest of calls."""
    indexes: dict[str, int] = {}
    order: list[int] = []
    values: list[dict[int | str, list[bytes]]] = []
    for position, call in enumerate(map(parse_call, map(without_marks, bodies))):
        order.append(index := indexes.setdefault(call.job, len(indexes)))
        if index == len(values):
            values.append({})
        arguments: list[tuple[int | str, msgspec.Raw]] = [
            *enumerate(call.args),
            *call.kwargs.items(),
        ]
        for key, value in arguments:
            values[index].setdefault(key, []).append(b"%d %b" % (position, unordered(value)))
    counts = Counter(order)
    jobs = {
        job: {
            str(key): _Argument(crc32(b"\n".join(each)), len(each) == counts[index])
            for key, each in values[index].items()
        }
        for job, index in indexes.items()
    }
    digest = _Digest(crc32(msgspec.json.encode(order)), jobs)
    if len(jobs) + sum(map(len, values)) > _PARAMETERS_MAX:
        digest = _Digest(crc32(msgspec.json.encode(digest, order="sorted")), {})
    return msgspec.json.encode(digest).decode()


def digest_to_store(digest: str, bodies: Sequence[bytes], jobs: Mapping[str, AnyJob]) -> str:
    """Add the second digest, the order of lists and the objects. A replay omits these."""
    stored = _decode(digest)
    if any(job.instances for job in jobs.values()):
        objects = [(call.instance, call.traits) for call in map(parse_call, bodies)]
        stored.objects = crc32(msgspec.json.encode(objects))
    if not any(_has_container(parse_call(body)) for body in bodies):
        return msgspec.json.encode(stored).decode() if stored.objects else digest
    if (second := digest_calls(_without_defaults(bodies, jobs))) != digest:
        stored.without_defaults = second
    stored.item_orders = item_orders(bodies, jobs)
    return msgspec.json.encode(stored).decode()


def stored_item_orders(digest: str) -> ItemOrders:
    """Return the order of the lists in a stored digest. Those up to 0.10.0 have none."""
    try:
        return _decode(digest).item_orders
    except msgspec.DecodeError:
        return []


def _has_container(call: Call) -> bool:
    return any(memoryview(each)[0] in b"[{" for each in (*call.args, *call.kwargs.values()))


def _without_defaults(
    bodies: Iterable[bytes], jobs: Mapping[str, AnyJob], omits: Omits = lambda *_: True
) -> list[bytes]:
    return [
        without_defaults(jobs[each.job].codec, each, omits) for each in map(parse_call, bodies)
    ]


def calls_differ(
    stored: str, current: str, bodies: Sequence[bytes], jobs: Mapping[str, AnyJob]
) -> bool:
    """Return whether the calls `bodies` of `jobs` differ from those with another digest."""
    if not _digests_differ(stored, current, bodies, jobs):
        return False
    digests = [stored]
    with suppress(msgspec.DecodeError):
        digests += filter(None, [_decode(stored).without_defaults])
    for form in _other_forms(bodies, jobs):
        digest = digest_calls(form)
        if not all(_digests_differ(each, digest, form, jobs) for each in digests):
            return False
    return True


def _other_forms(bodies: Sequence[bytes], jobs: Mapping[str, AnyJob]) -> Iterator[list[bytes]]:
    """Yield the bodies as other versions of their classes, or of embedq, have encoded them."""
    fields: dict[tuple[type, str], bool] = {}
    yield _without_defaults(bodies, jobs, lambda *field: fields.setdefault(field, True))
    yield [jobs[call.job].codec.earlier_body(call) for call in map(parse_call, bodies)]
    sizes = range(1, _ADDED_FIELDS_MAX + 1)
    added = chain.from_iterable(combinations(reversed(fields), size) for size in sizes)
    for omitted in islice(added, max(_FORMS_MIN, _SEARCHED_CALLS_MAX // max(1, len(bodies)))):
        yield _without_defaults(bodies, jobs, partial(_is_among, omitted))


def _is_among(fields: Container[tuple[type, str]], cls: type, name: str) -> bool:
    return (cls, name) in fields


def _digests_differ(
    stored: str, current: str, bodies: Iterable[bytes], jobs: Mapping[str, AnyJob]
) -> bool:
    try:
        old, new = _decode(stored), _decode(current)
    except msgspec.DecodeError:
        return _differ_from_0_3_0(stored, map(parse_call, map(without_marks, bodies)))
    if old.order != new.order or len(old.jobs) != len(new.jobs):
        return True
    for (was, before), (name, after) in zip(old.jobs.items(), new.jobs.items(), strict=True):
        job = jobs[name]
        if (was != name and (was in new.jobs or name in old.jobs)) or _differ(before, after):
            return True
        # A name that is still declared for something else has not been renamed.
        if was != name and (other := job.declarations.find(was)) and _code(other) != _code(job):
            return True
        lost, gained = before.keys() - after.keys(), after.keys() - before.keys()
        if lost & job.codec.signature.parameters.keys() and not all(map(str.isdigit, gained)):
            return True
    return False


def _code(job: AnyJob) -> object:
    function = inspect.unwrap(job.function)
    return getattr(function, "__code__", function)


def _differ(before: dict[str, _Argument], after: dict[str, _Argument]) -> bool:
    if before.keys() == after.keys():
        return before != after
    if any(before[key] != after[key] for key in before.keys() & after.keys() if not key.isdigit()):
        return True
    # An argument may have another keyword or position now.
    fewer, more = sorted(([*before.values()], [*after.values()]), key=len)
    for argument in fewer:
        if argument not in more:
            return True
        more.remove(argument)
    return not all(argument.is_uniform for argument in more)


def _differ_from_0_3_0(stored: str, calls: Iterable[Call]) -> bool:
    """Compare with a digest in stored data of 0.3.0. That requires the same signatures."""
    signatures, checksum = set(), 0
    for call in calls:
        keywords = sorted(call.kwargs)
        signatures.add((call.job, len(call.args), *keywords))
        values = map(bytes, (*call.args, *map(call.kwargs.__getitem__, keywords)))
        items = (b",".join(sorted(_split_items(v))) if v[0] in b"[{" else v for v in values)
        parts = [call.job.encode(), *items]
        checksum = crc32(b"\n".join(parts) + b"\0", checksum)
    expected, _, stored_checksum = stored.partition(":")
    is_comparable = expected == f"{crc32(ascii(sorted(signatures)).encode()):x}"
    return is_comparable and stored_checksum != f"{checksum:x}"
