"""Generate the pages in docs/reference from docstrings, comments and command help."""

import argparse
import ast
import inspect
import pkgutil
import re
import sys
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from types import ModuleType
from typing import Final, is_typeddict

ROOT: Final = Path(__file__).resolve().parent.parent
# Runs from a checkout that is not installed, too.
sys.path.insert(0, str(ROOT))

import click  # noqa: E402

from docs_diagram import state_diagram  # noqa: E402
from docs_signatures import fields_of, property_of, signature_of, unpacked_options  # noqa: E402
from embedq import decisions, errors, limits  # noqa: E402
from embedq.cli import exits, program  # noqa: E402
from embedq.envelope import lifecycle  # noqa: E402
from embedq.net import limits as net_limits  # noqa: E402
from embedq.telemetry import catalogue  # noqa: E402

FIX: Final = "python3 tools/gendocs.py"
_ABSENT: Final = "-"
_HELP_WIDTH: Final = 92
_COMMON_OPTIONS: Final = re.compile(r"\n  (--db|--json|-h, --help) .*(\n {6,}\S.*)*")

#: The classes and functions in the API reference.
API: Final = """
    embedq:Broker embedq:Queue embedq.app.group:Group embedq.broker.dead_letters:DeadLetters
    embedq:Delivery embedq:Batch embedq:RetryPolicy embedq:Retry embedq:Snooze embedq:Reject
    embedq:Receipt embedq:Message embedq:DeadLetter embedq:AttemptRecord embedq:WatchedFile
    embedq.broker.monitoring.stats:BrokerStats embedq.broker.monitoring.stats:QueueStats
    embedq.broker.monitoring.stats:GroupStats embedq.broker.monitoring.history:QueueInterval
    embedq.broker.monitoring.history:JobStats
    embedq.app.worker_info:WorkerInfo embedq.app.worker_info:RunningJob
    embedq:Job embedq:JobCall embedq:JobHandle embedq:JobStatus embedq.jobs.registry:Jobs
    embedq.jobs.named:NamedJob embedq.jobs.logs.records:JobLogRecord embedq:JobLogFilter
    embedq.jobs.status:ScheduleStatus embedq:step embedq:current_job
    embedq:gather embedq:wait_for embedq:sleep embedq:first embedq:continue_as
    embedq:Quota embedq.broker.limits.quota_status:QuotaStatus
    embedq.broker.limits.quota_status:QuotaKeyStatus
    embedq.app.streams:Streams embedq.broker.monitoring.streams:StreamStatus
    embedq.jobs.context:JobContext embedq:Outbox embedq:OutboxStatus
    embedq.testing:Sandbox embedq.web:app embedq.web:wsgi_app
""".split()
#: Members without a leading underscore that only embedq itself calls.
_INTERNAL: Final = """
    Batch.release_successors
    Outbox.connect Outbox.shares_connection Outbox.transfer
    add_consumer bind_spark close_at_exit count dispositions index open_node override put_options
    stored_max_attempts forked_in_child Job.encode Job.limit_key_of Jobs.add Jobs.add_schedule
    Jobs.declared Jobs.put Job.result_codec Job.consumer_options Job.queue_options
    Job.overridden_options JobContext.is_suspending JobContext.waits JobContext.scheduler
    JobContext.is_main_task JobContext.job_timeout Broker.loop Streams.add Streams.wait_until_idle
    Quota.declare Quota.check_cost
""".split()


def comments_of(module: ModuleType, class_name: str) -> dict[str, str]:
    """Return the `#:` comments above the fields of a class, by field, each as one line."""
    source = inspect.getsource(module)
    lines = source.splitlines()
    found: dict[str, str] = {}
    for node in _class_definition(source, class_name).body:
        match node:
            case ast.AnnAssign(target=ast.Name(id=name)) | ast.Assign(targets=[ast.Name(id=name)]):
                found[name] = _comment_above(lines, node.lineno - 1)
            case _:
                continue
    return found


def _class_definition(source: str, name: str) -> ast.ClassDef:
    (definition,) = (
        node
        for node in ast.parse(source).body
        if isinstance(node, ast.ClassDef) and node.name == name
    )
    return definition


def _comment_above(lines: Sequence[str], index: int) -> str:
    parts: list[str] = []
    while index and lines[index - 1].strip().startswith("#:"):
        index -= 1
        parts.insert(0, lines[index].strip()[2:].strip())
    return " ".join(parts)


def _table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = [head, ["---"] * len(head), *rows]
    return "\n".join("| " + " | ".join(cells) + " |" for cells in lines)


def _page(title: str, source: str, *parts: str) -> str:
    note = f"<!-- Generated from {source} by tools/gendocs.py. Do not edit. -->"
    return "\n\n".join([f"# {title}", note, *parts]) + "\n"


def _state(state: lifecycle.State | None) -> str:
    return _ABSENT if state is None else state.value


def render_lifecycle() -> str:
    """Render lifecycle.md."""
    states = comments_of(lifecycle, "State")
    outcomes = comments_of(lifecycle, "Outcome")
    reasons = comments_of(lifecycle, "Reason")
    # Transitions that differ only in their source share a row.
    sources: dict[tuple[str, ...], list[str]] = {}
    for row in lifecycle.TRANSITIONS:
        cells = (
            f"`{row.event}`",
            _state(row.target),
            "yes" if row.counts_attempt else "no",
            _ABSENT if row.outcome is None else f"{row.outcome.value} {row.outcome.name.lower()}",
            row.note,
        )
        sources.setdefault(cells, []).append(_state(row.source))
    rows = [(event, ", ".join(names), *rest) for (event, *rest), names in sources.items()]
    return _page(
        "Message lifecycle",
        "embedq/envelope/lifecycle.py",
        "A message has one state in each consumer group. `-` means that it does not exist.",
        _table(("state", "meaning"), [(f"`{s}`", states[s.name]) for s in lifecycle.State]),
        "## Transitions",
        "![The states of a message and the transitions between them](lifecycle.svg)",
        "An arrow that starts at a dashed box applies to every state in that box.",
        "No other transitions occur. *Attempt* shows whether the delivery counts towards "
        "`max_attempts`, and *outcome* is the value recorded in the history.",
        _table(("event", "from", "to", "attempt", "outcome", "note"), rows),
        "## Outcomes",
        f"Outcomes of {lifecycle.FINAL} and higher are final. Lower ones lead to a retry.",
        _table(
            ("number", "outcome", "meaning"),
            [(str(o.value), f"`{o.name.lower()}`", outcomes[o.name]) for o in lifecycle.Outcome],
        ),
        "## Dead-letter reasons",
        _table(("reason", "meaning"), [(f"`{r}`", reasons[r.name]) for r in lifecycle.Reason]),
    )


def tree_of(root: type[Exception]) -> list[tuple[int, type[Exception]]]:
    """Return `root` and its subclasses in the order of the source, with their depth."""
    found = [(0, root)]
    for child in root.__subclasses__():
        if child.__module__ == root.__module__:
            found += [(depth + 1, kind) for depth, kind in tree_of(child)]
    return found


def _first_line(kind: type) -> str:
    return (kind.__doc__ or "").strip().splitlines()[0]


def render_errors() -> str:
    """Render errors.md."""
    tree = tree_of(errors.EmbedqError)
    drawing = "\n".join(f"{'    ' * depth}{kind.__name__}" for depth, kind in tree)
    kinds = [kind for _, kind in tree if issubclass(kind, errors.EmbedqError)]
    rows = [(f"`{kind.__name__}`", f"`{kind.code}`", _first_line(kind)) for kind in kinds]
    retryable = ", ".join(f"`{kind.__name__}`" for kind in kinds if kind.retryable)
    outcomes = [
        (f"`{kind.__name__}`", _first_line(kind)) for _, kind in tree_of(decisions.DeliveryOutcome)
    ]
    return _page(
        "Errors",
        "embedq/errors.py",
        "Every embedq error is an `EmbedqError` with a stable `code`, a `hint` that says what"
        " to do, and machine-readable `details`.",
        f"These errors are *retryable*, so the call may succeed later: {retryable}.",
        f"```text\n{drawing}\n```",
        _table(("error", "code", "description"), rows),
        "## Handler outcomes",
        _table(("exception", "meaning"), outcomes),
    )


def render_limits() -> str:
    """Render limits.md."""

    def table(module: ModuleType, kind: str, values: object) -> str:
        rows = []
        for name, comment in comments_of(module, kind).items():
            unit, _, reason = comment.partition(":")
            value = getattr(values, name)
            if name in getattr(module, "RANGES", ()):
                reason += " Range: {} to {}.".format(*map(_number, module.RANGES[name]))
            elif name in getattr(module, "FIXED", ()):
                reason += " **Fixed.**"
            elif name in getattr(module, "RAISE_ONLY", ()):
                reason += " **Can only be raised.**"
            rows.append((f"`{name}`", _number(value), unit.strip(), reason.strip()))
        return _table(("limit", "value", "unit", "description"), rows)

    return _page(
        "Limits",
        "embedq/limits.py",
        "A message or call that exceeds a limit raises `LimitExceeded`, `InvalidName` or "
        "`InvalidOption`. Pass `Broker(limits=Limits(...))` to change limits; see "
        "[Configuration](../configuration.md#limits).",
        table(limits, "Limits", limits.LIMITS),
        "## Listeners",
        "These are the fields of `embedq.net.NetLimits`. A client that exceeds one affects "
        "only its own connection. A timeout of 0 is unlimited.",
        table(net_limits, "NetLimits", net_limits.NET_LIMITS),
    )


def render_events() -> str:
    """Render events.md."""
    rows = [
        (
            f"`{name}`",
            spec.level_name,
            ", ".join(f"`{field}`" for field in spec.fields),
            spec.note,
        )
        for name, spec in catalogue.CATALOGUE.items()
    ]
    return _page(
        "Events",
        "embedq/telemetry/catalogue.py",
        "`broker.on(name, listener)` calls `listener(notice)` for each event, in order, on a "
        "dedicated thread. The name `*` selects all events. A notice has `name`, `at` (Unix "
        "time), `fields` and `text`.",
        "Events are also logged to the `embedq` logger, with the name in `record.event` and "
        "the fields in `record.embedq`. All other records of that logger and its children have "
        "both attributes too, and their `event` is the empty string. "
        "*Counted* events are neither logged nor dispatched. "
        "`stats().events` counts all events since the host started.",
        "Events never contain message bodies. Names and fields are stable; fields may be added.",
        _table(("event", "level", "fields", "meaning"), rows),
        "## Fields",
        _table(
            ("field", "description"),
            [(f"`{name}`", meaning) for name, meaning in catalogue.FIELDS.items()],
        ),
    )


def help_texts(command: click.Command, context: click.Context) -> Iterable[tuple[str, str]]:
    """Yield the full name and help text of a command and of its subcommands."""
    text = command.get_help(context)
    if context.parent:
        text = re.sub(r"\n\nOptions:(?=\n\n|$)", "", _COMMON_OPTIONS.sub("", text))
    yield context.command_path, text
    if isinstance(command, click.Group):
        for name in command.list_commands(context):
            below = command.get_command(context, name)
            if below is not None:
                yield from help_texts(below, click.Context(below, info_name=name, parent=context))


def render_cli() -> str:
    """Render cli.md."""
    root = program.program
    settings = {**root.context_settings, "terminal_width": _HELP_WIDTH}
    context = click.Context(root, info_name="embedq", **settings)
    parts = [f"## `{path}`\n\n```text\n{text}\n```" for path, text in help_texts(root, context)]
    rows = [
        (
            str(code.value),
            text,
            ", ".join(f"`{kind.__name__}`" for kind, its in exits.ROWS if its is code) or _ABSENT,
        )
        for code, text in exits.MEANINGS.items()
    ]
    return _page(
        "Command line",
        "embedq/cli/",
        "Run `embedq` or `python -m embedq`. The database is taken from `--db PATH`, then "
        "`EMBEDQ_PATH`, then `path` under `[tool.embedq]` in the nearest `pyproject.toml`. "
        "`--db`, `--json` and `--help` are omitted from the option lists below.",
        "## While an application is running",
        "`peek`, `queues`, `stats`, `dead list`, `dead show`, `doctor`, `check`, `backup` and"
        " the `archive`, `report` and `triage` pipelines read snapshots of the database without "
        "blocking the host. Above 200,000 messages, counts come from several snapshots and "
        "are approximate.",
        "Other commands connect to the host. Without one, they open the database exclusively and "
        "do not serve other processes, except `pipeline replay`, which hosts it for Spark. "
        "They wait up to three seconds for another command or a starting application. A "
        "command fails if its host exits; `get --timeout` waits for the next host instead.",
        "## Output",
        "With `--json`, the result is one ASCII-only JSON document; `get` and `put --lines` "
        "print one line per message. Times are ISO 8601 in UTC, and fields ending in `_s` are"
        " seconds. A body has the `encoding` `utf-8` or `base64`. An error is one line on "
        'stderr, `{"error": {"code", "message", "hint", "details"}}`, with an [error '
        "code](errors.md) or `usage`, `io` or `defect`. There are no prompts, so destructive "
        "commands need `--yes`. Fields may be added but are never renamed.",
        "On a terminal, control characters in bodies are escaped. `get` writes the exact "
        "bytes to a file or pipe.",
        "## Exit codes",
        _table(("code", "meaning", "errors"), rows),
        *parts,
    )


def _code(text: str) -> str:
    return f"```python no-run\n{text}\n```"


def _markdown(member: object) -> str:
    """Convert the sections of a Google-style docstring to Markdown lists."""

    def section(match: re.Match[str]) -> str:
        items = [" ".join(item.split()) for item in re.split(r"\n {4}(?=\S)", match[2])[1:]]
        if match[1] in {"Returns", "Yields"}:
            return f"{match[1]}: {' '.join(items)}"
        rows = (re.sub(r"^([\w*, ]+):", r"`\1`:", item) for item in items)
        return f"{match[1]}:\n" + "".join(f"\n* {row}" for row in rows)

    pattern = r"(?m)^(Args|Keyword Args|Attributes|Returns|Yields|Raises):((?:\n {4}.*)+)"
    return re.sub(pattern, section, inspect.getdoc(member) or "")


def _described(signature: str, description: str) -> list[str]:
    """Order the parts of a member. Overloads and the types of options follow the description."""
    if "Unpack[" in signature or len(re.findall(r"(?m)^(?:async )?def ", signature)) > 1:
        return [description, "Signature:", _code(signature)]
    return [_code(signature), description]


def _with_bases(options: type) -> list[type]:
    """Return the TypedDicts that one inherits from, followed by itself."""
    # Before Python 3.12, a TypedDict does not record its bases.
    module = sys.modules[options.__module__]
    definition = _class_definition(inspect.getsource(module), options.__name__)
    bases = filter(is_typeddict, (getattr(module, ast.unparse(each)) for each in definition.bases))
    inherited = [each for base in bases for each in _with_bases(base)]
    return [*dict.fromkeys(inherited), options]


def _option_descriptions(function: Callable[..., object]) -> Iterable[str]:
    """Yield the `#:` comments of the fields of a function's `**options`.

    The fields of each TypedDict form one list, below the first line of its docstring.
    """
    if (options := unpacked_options(function)) is None:
        return
    for each in _with_bases(options):
        comments = comments_of(sys.modules[each.__module__], each.__name__)
        if rows := [f"* `{name}`: {comment}" for name, comment in comments.items() if comment]:
            yield _first_line(each)
            yield "\n".join(rows)


def _api_entry(path: str) -> Iterable[str]:
    target = pkgutil.resolve_name(path)
    name, text = target.__name__, _markdown(target)
    if target.__module__ == "embedq.web":
        name = f"web.{name}"
    yield f"## {name}"
    if (module := path.partition(":")[0]) != "embedq":
        yield f"Import it from `{module}`."
    # Classes that users do not construct have no Args section.
    if "Args:" in text or not inspect.isclass(target):
        yield _code(signature_of(target.__name__, target))
    elif fields := fields_of(target, omit=frozenset({"origin", "invocation"})):
        yield _code(fields)
    yield text
    members = dict(inspect.getmembers(target))
    for attribute, member in members.items():
        function = member.fget if isinstance(member, property) else member
        is_async_variant = attribute.startswith("a") and attribute[1:] in members
        is_alias = getattr(function, "__name__", "") != attribute or re.match(
            r"(Compatibility a|A)lias", function.__doc__ or ""
        )
        is_internal = attribute in _INTERNAL or f"{name}.{attribute}" in _INTERNAL
        if attribute.startswith("_") or is_internal or is_async_variant or is_alias:
            continue
        if inspect.isfunction(function) and function.__doc__:
            describe = signature_of if function is member else property_of
            yield f"### {name}.{attribute}"
            yield from _described(describe(attribute, function), _markdown(function))
            yield from _option_descriptions(function)
            if f"a{attribute}" in members:
                yield f"Async variant: `a{attribute}`."


def render_api() -> str:
    """Render the Python API reference."""
    return _page(
        "Python API",
        "embedq/",
        "The documented names are the public ones: the modules, classes, functions, members and "
        "arguments that this reference or a guide describes, and the [transport API]"
        "(../internals/transports.md) in `embedq.net`. Import a name from `embedq` unless its "
        "description shows another module. Any other name or import path can change in any "
        "release.",
        'A `Duration` is a number of seconds, a `timedelta`, or text such as `"30s"` or '
        '`"1h 30m"`. `T` is the type of a body or value, and `P` and `R` are the parameters and '
        "the result of a function. "
        "See also [errors](errors.md), [limits](limits.md) and the "
        "[engine API](../internals/engine.md).",
        *(part for name in API for part in _api_entry(name)),
    )


def _number(value: float) -> str:
    if isinstance(value, int) and value >= limits.MIB and value % limits.MIB == 0:
        return f"{value // limits.MIB} Mi"
    if isinstance(value, int) and value >= limits.KIB and value % limits.KIB == 0:
        return f"{value // limits.KIB} Ki"
    return f"{value:,}" if isinstance(value, int) else f"{value:,.10g}"


PAGES: Final[dict[str, Callable[[], str]]] = {
    "api.md": render_api,
    "lifecycle.md": render_lifecycle,
    "lifecycle.svg": lambda: state_diagram(lifecycle.TRANSITIONS),
    "errors.md": render_errors,
    "limits.md": render_limits,
    "events.md": render_events,
    "cli.md": render_cli,
}


def main(arguments: Sequence[str] | None = None) -> int:
    """Write the pages, or with --check compare them; return 1 when one is stale."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="write nothing, fail if stale")
    parser.add_argument(
        "--out", type=Path, default=ROOT / "docs/reference", help="folder of the pages"
    )
    options = parser.parse_args(arguments)
    stale = []
    for name, render in PAGES.items():
        path: Path = options.out / name
        text = render()
        current = path.read_text(encoding="utf-8") if path.exists() else None
        if current == text:
            continue
        stale.append(name)
        if not options.check:
            path.write_text(text, encoding="utf-8")
    verb = "stale" if options.check else "written"
    for name in stale:
        print(f"{verb}: {options.out / name}")
    if stale and options.check:
        print(f"fix: {FIX}")
        return 1
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
