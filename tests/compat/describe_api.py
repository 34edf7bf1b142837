"""Print the public API of the importable embedq as JSON: {dotted name: parameters or None}."""

import inspect
import json
import pkgutil

import click

import embedq
from embedq.catalogue import CATALOGUE
from embedq.cli.program import program

PACKAGES = ["embedq", "embedq.net", "embedq.spark", "embedq.spark.pipelines"]
DOCUMENTED = """
    embedq.broker.endings:RELEASED_TO_TAIL embedq.broker.host:open_engine embedq.clock:VirtualClock
    embedq.message:draft embedq.names:from_wire embedq.storage.inspect:check
    embedq.storage.salvage:salvage
""".split()


def parameters(value):
    try:
        signature = inspect.signature(value)
    except (TypeError, ValueError):
        return None
    return {
        parameter.name: {
            "position": index if parameter.kind < parameter.VAR_POSITIONAL else None,
            "required": parameter.default is parameter.empty,
        }
        for index, parameter in enumerate(signature.parameters.values())
        if parameter.kind not in {parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD}
    }


def members(name, cls):
    for attribute in dir(cls):
        if not attribute.startswith("_"):
            yield f"{name}.{attribute}", parameters(getattr(cls, attribute, None))
    if issubclass(cls, embedq.EmbedqError):
        yield f"{name} code {cls.code}", None


def assignable(name, value):
    setters = inspect.getmembers(type(value), lambda member: getattr(member, "fset", None))
    for attribute in {*vars(value), *dict(setters)}:
        if not attribute.startswith("_"):
            yield f"assignment to {name}.{attribute}", None


def commands(name, command):
    yield name, None
    for option in command.params:
        if isinstance(option, click.Option):
            yield from ((f"{name} {flag}", None) for flag in option.opts + option.secondary_opts)
    if isinstance(command, click.Group):
        context = click.Context(command)
        for child in command.list_commands(context):
            yield from commands(f"{name} {child}", command.get_command(context, child))


def describe():
    exported = [f"{p}:{name}" for p in PACKAGES for name in pkgutil.resolve_name(p).__all__]
    for name in exported + DOCUMENTED:
        value = pkgutil.resolve_name(name)
        yield name, parameters(value)
        if inspect.isclass(value):
            yield from members(name, value)
    with embedq.Broker(":memory:") as broker:
        queue = broker.queue("q")
        yield from assignable("broker", broker)
        yield from members("queue.dead", type(queue.dead))
        yield from members("queue.group()", type(queue.group("g")))
        yield from members("queue.stats()", type(queue.stats()))
        yield from members("broker.stats()", type(broker.stats()))
    for name, event in CATALOGUE.items():
        yield from ((f"event {name} {field}", None) for field in event.fields)
    yield from commands("embedq", program)


if __name__ == "__main__":
    print(json.dumps({"file": embedq.__file__, "api": dict(describe())}))  # noqa: T201
