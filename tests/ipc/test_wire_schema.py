"""Pin the wire schema of IPC version 2, which released processes depend on.

`wire_v2.txt` covers every frame and RPC method. It records what is transmitted: frame tags, the
order, types and defaults of positional fields and arguments, the keys of maps, and RPC method
names. Python names that are not transmitted are absent from it, so they can be renamed.

Run `python -m tests.ipc.test_wire_schema` to append new lines. Never change a released line.
"""

import inspect
import re
from pathlib import Path
from typing import get_args, get_type_hints

import msgspec
from msgspec import inspect as types

from embedq.broker.admin import Admin
from embedq.ipc import protocol
from embedq.ipc.protocol import WORKER_DIED, WorkerExit
from embedq.ipc.rpc import method_specs


def describe(name, info):  # noqa: C901
    """Yield one line for a type and one for each of its parts."""
    kind = type(info).__name__.removesuffix("Type")
    if isinstance(info, types.UnionType):
        for member in info.types:
            yield from describe(name, member)
    elif hasattr(info, "fields"):
        positional = kind == "NamedTuple" or getattr(info, "array_like", False)
        for index, field in enumerate(info.fields):
            part = f"{name}[{index}]" if positional else f"{name}.{field.encode_name}"
            yield from describe(part, field.type)
            if field.required:
                yield f"{part} required"
            elif field.default is not msgspec.NODEFAULT:
                yield f"{part} = {msgspec.json.encode(field.default).decode()}"
    elif hasattr(info, "item_type"):
        yield from describe(f"{name}[]", info.item_type)
    elif hasattr(info, "item_types"):
        for index, item in enumerate(info.item_types):
            yield from describe(f"{name}[{index}]", item)
    elif hasattr(info, "value_type"):
        yield from describe(f"{name}.*", info.value_type)
    else:
        yield f"{name} {kind}"


def current_schema():
    for direction, union in (("request", protocol.AnyRequest), ("response", protocol.AnyResponse)):
        for frame in map(types.type_info, get_args(union)):
            yield from describe(f"{direction}{frame.tag}", frame)
    yield from describe(WORKER_DIED, types.type_info(WorkerExit))
    yield from describe(protocol.PUT_BATCHES, types.type_info(protocol.PutBatches))
    for name, form in method_specs().items():
        method = getattr(Admin, name)
        hints = get_type_hints(method)
        yield f"{name} {'idempotent' if form.idempotent else 'non-idempotent'}"
        parameters = inspect.signature(method).parameters.values()
        sent = [each for each in parameters if each.name not in {"self", "progress"}]
        for index, parameter in enumerate(sent):
            part = f"{name}[{index}]"
            yield from describe(part, types.type_info(hints[parameter.name]))
            if parameter.default is parameter.empty:
                yield f"{part} required"
            elif isinstance(parameter.default, msgspec.Struct):  # its repr has Python names
                yield f"{part} optional"
            else:
                yield f"{part} = {parameter.default!r}"
        yield from describe(f"{name}->", types.type_info(hints["return"]))


def owner(line):
    """Return the frame or method that a line belongs to."""
    return line.split()[0].split("[")[0].split("->")[0]


PINS = Path(__file__).with_name("wire_v2.txt")
RELEASED = set(PINS.read_text().splitlines())


def test_released_schema_is_unchanged():
    current = set(current_schema())
    # A default that is a map can gain keys, which an earlier release ignores.
    maps = [line for line in current if line.endswith("}")]
    extended = {line for line in RELEASED if any(x.startswith(f"{line[:-1]},") for x in maps)}
    assert sorted(RELEASED - current - extended) == []


def test_additions_to_released_frames_and_methods_are_optional():
    owners = set(map(owner, RELEASED))
    added = set(current_schema()) - RELEASED
    required = {line for line in added if line.endswith(" required") and owner(line) in owners}
    # An earlier release omits a new field as a whole, so the fields inside it can be required.
    parents = {re.sub(r"(\.\w+|\[\d+]) required$", "", line) for line in required}
    new = tuple(x for x in parents if not any(line.startswith(x) for line in RELEASED))
    assert [line for line in required if not line.startswith(new)] == []


if __name__ == "__main__":
    test_released_schema_is_unchanged()
    test_additions_to_released_frames_and_methods_are_optional()
    with PINS.open("a") as pins:
        pins.writelines(f"{line}\n" for line in current_schema() if line not in RELEASED)
