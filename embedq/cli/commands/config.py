"""`embedq config`: show the effective settings and their sources."""

from __future__ import annotations

import os

import click

from embedq.cli import database, output
from embedq.cli.formatting import ABSENT, table
from embedq.cli.options import GlobalOptions, with_global_options
from embedq.cli.passwords import mask_passwords
from embedq.errors import EmbedqError, InvalidOption
from embedq.policy import QueuePolicy

_NOT_SET = "not set"
#: The known variables that do not correspond to a setting.
_OTHER_VARIABLES = {
    "EMBEDQ_REDACT_FUNCTION",
    "EMBEDQ_DEBUG",
    "EMBEDQ_WEB_TOKEN",
    "EMBEDQ_WEB_API_TOKEN",
}


@click.command()
@with_global_options
def config(common: GlobalOptions) -> None:
    """Show the broker settings that apply in this directory, and the source of each.

    Precedence: arguments, EMBEDQ_* environment variables, [tool.embedq] in the nearest
    pyproject.toml, defaults. Non-default queue settings from the database are also listed.
    """
    rows = _settings(common)
    queues = _queues(common)
    if common.json:
        data = {name: {"value": value, "source": source} for name, value, source in rows}
        output.print_json({"settings": data, "queues": queues})
        return
    shown = [
        (name, ABSENT if value is None else str(value), source) for name, value, source in rows
    ]
    for queue, stored in (queues or {}).items():
        shown += [(f"{queue}: {name}", str(value), "database") for name, value in stored.items()]
    output.echo(table(("SETTING", "VALUE", "SOURCE"), shown))


def _settings(common: GlobalOptions) -> list[tuple[str, object, str]]:
    from embedq.broker.redaction.redaction import Patterns  # noqa: PLC0415
    from embedq.node.settings import resolve  # noqa: PLC0415

    try:
        found = database.load_settings(common)
        path, source = found.path, found.sources["path"]
    except InvalidOption as error:
        if error.details.get("argument") != "path":
            raise
        found = resolve({**common.settings, "path": "-"})  # a placeholder, for the other settings
        path, source = None, _NOT_SET
    if source == "argument" and common.db is not None:
        source = "--db"
    rows: list[tuple[str, object, str]] = [("path", path, source)]
    rows += [
        (name, getattr(found, name), found.sources[name])
        for name in (
            "durability",
            "role",
            "grace",
            "job_logs",
            "sidecar",
            "endpoint",
            "public_endpoint",
            "keys",
        )
    ]
    patterns = list(found.redact.texts) if isinstance(found.redact, Patterns) else None
    rows.append(("redact", patterns, found.sources["redact"]))
    rows.append(("redact_args", list(found.redact_args) or None, found.sources["redact_args"]))
    known = _OTHER_VARIABLES | {f"EMBEDQ_{name.upper()}" for name in found.sources}
    unknown = sorted({name for name in os.environ if name.startswith("EMBEDQ_")} - known)
    rows += [
        (name, mask_passwords(os.environ[name]), "unknown variable, ignored") for name in unknown
    ]
    return rows


def _queues(common: GlobalOptions) -> dict[str, dict[str, object]] | None:
    """Return each queue's non-default settings, or None if the database cannot be read."""
    defaults = QueuePolicy()
    try:
        rows, _ = database.open_readonly(common).catalogue()
    except EmbedqError:
        return None  # `embedq doctor` reports database problems
    return {
        row.name: {
            name: value
            for name in QueuePolicy.__struct_fields__
            if (value := getattr(row.policy, name)) != getattr(defaults, name)
        }
        for row in rows
    }
