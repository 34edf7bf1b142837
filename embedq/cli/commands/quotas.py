"""The commands of `embedq quotas`."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

import click

from embedq.access.quota_input import UNLIMITED, parse_quota_texts
from embedq.access.quotas import find_quota, redact_keys, require_quota
from embedq.access.view import HostView
from embedq.broker.limits.options import check_quota_fields
from embedq.broker.limits.quota_status import QuotaKeyStatus, QuotaQuery, QuotaStatus
from embedq.cli import database, output
from embedq.cli.formatting import ABSENT, fields, number, table, timestamp
from embedq.cli.options import GlobalOptions, no_redact_option, parse_seconds, with_global_options
from embedq.clock import to_ms
from embedq.errors import InvalidOption, invalid_value
from embedq.support.printable import escape_controls

if TYPE_CHECKING:
    from embedq.broker.admin import Admin

_CHANGED_BY: Final = "command line"
_SHOWN_KEYS: Final = 20
_USAGE_COLUMNS: Final = ("USED", "RATE", "RUNNING", "CONCURRENCY", "WAITING", "HELD UNTIL")
_NUMBERS: Final = "USED RATE RUNNING CONCURRENCY WAITING"
_VALUE_NAMES: Final = ("rate", "concurrency", "rate-per-key", "concurrency-per-key")


def _checked_key(_context: click.Context, _option: click.Parameter, key: str | None) -> str | None:
    try:
        (key or "").encode()
    except UnicodeEncodeError:  # an argument can contain undecodable bytes
        raise invalid_value("--key", key, "valid UTF-8") from None
    return key


_key_option = click.option(
    "--key", metavar="KEY", callback=_checked_key, help="One limit key instead of the whole quota."
)


@click.command("list")
@with_global_options
def list_quotas(common: GlobalOptions) -> None:
    """List the quotas with their usage and limits. Times are in UTC.

    USED is the cost that counts against RATE now. Without a host, no calls are counted as running
    or waiting.
    """
    view = database.open_reader(common)
    found = view.quota_list(QuotaQuery())
    if common.json:
        data = [each.to_dict() for each in found]
        output.print_json({"quotas": data, "exact": not view.host_error})
        return
    rows = [(each.name, *_usage(each), ", ".join(each.queues) or ABSENT) for each in found]
    head = ("NAME", *_USAGE_COLUMNS, "QUEUES")
    output.echo(table(head, rows, _NUMBERS) if rows else "no quotas")


@click.command()
@click.argument("name")
@_key_option
@no_redact_option
@with_global_options
def show(common: GlobalOptions, name: str, key: str | None) -> None:
    """Show quota NAME and its 20 busiest keys. "(set)" marks a value that was set at run time."""
    view = database.open_reader(common)
    status = find_quota(view, name, key, _SHOWN_KEYS)
    status = redact_keys(status, database.output_redactor(common, view))
    if common.json:
        output.print_json({**status.to_dict(), "exact": not view.host_error})
        return
    pairs = [
        ("name", status.name),
        *zip(map(str.lower, _USAGE_COLUMNS), _usage(status), strict=True),
        ("rate per key", _limit(status, "rate_per_key")),
        ("concurrency per key", _limit(status, "concurrency_per_key")),
        ("queues", ", ".join(status.queues) or ABSENT),
    ]
    output.echo(fields(pairs))
    if rows := [(each.key or "(no key)", *_usage(each)) for each in status.keys]:
        output.echo("\n" + table(("KEY", *_USAGE_COLUMNS), rows, _NUMBERS))


def _usage(status: QuotaStatus | QuotaKeyStatus) -> tuple[str, ...]:
    """Return the cells for `_USAGE_COLUMNS`."""
    return (
        ABSENT if status.rate is None else number(status.used),
        _limit(status, "rate"),
        number(status.running),
        _limit(status, "concurrency"),
        number(status.waiting),
        _hold_end(status),
    )


def _limit(status: QuotaStatus | QuotaKeyStatus, name: str) -> str:
    return f"{getattr(status, name) or UNLIMITED}{' (set)' if name in status.overridden else ''}"


def _hold_end(status: QuotaStatus | QuotaKeyStatus) -> str:
    return timestamp(None if status.held_until is None else to_ms(status.held_until.timestamp()))


@click.command("set")
@click.argument("name")
@_key_option
@click.option("--rate", metavar="RATE", help="The cost per period, such as 100/m.")
@click.option("--concurrency", metavar="N", help="The number of calls that can run at once.")
@click.option("--rate-per-key", metavar="RATE", help="The rate of each key. Not with --key.")
@click.option(
    "--concurrency-per-key", metavar="N", help="The concurrency of each key. Not with --key."
)
@with_global_options
def set_quota(common: GlobalOptions, /, name: str, key: str | None, **texts: str | None) -> None:
    """Override limits of quota NAME until they are reset. The value "unlimited" removes one."""
    given = {field: text for field, text in texts.items() if text is not None}
    if not given:
        raise InvalidOption(
            "quotas set needs a value to change, but got none",
            hint="pass an option such as --rate 100/m or --concurrency unlimited",
        )
    values = parse_quota_texts(given, key)
    with _changing(common, name) as admin:
        admin.quota_set(name, key, values, _CHANGED_BY)
        _report_limits(common, admin, name, key)


@click.command()
@click.argument("name")
@click.argument("limits", nargs=-1, type=click.Choice(_VALUE_NAMES), metavar="[LIMIT]...")
@_key_option
@with_global_options
def reset(common: GlobalOptions, name: str, limits: tuple[str, ...], key: str | None) -> None:
    """Restore the declared limits of quota NAME. Keys are reset only with --key.

    LIMIT is rate, concurrency, rate-per-key or concurrency-per-key. The default is all.
    """
    names = [each.replace("-", "_") for each in limits]
    check_quota_fields(names, key)
    with _changing(common, name) as admin:
        admin.quota_reset(name, key, names, _CHANGED_BY)
        _report_limits(common, admin, name, key)


@click.command()
@click.argument("name")
@click.argument("duration")
@_key_option
@with_global_options
def hold(common: GlobalOptions, name: str, duration: str, key: str | None) -> None:
    """Start no calls of quota NAME for DURATION, such as 30s. Running calls continue.

    A hold never shortens an earlier one, but the duration 0 ends it.
    """
    seconds = parse_seconds(duration, "duration")
    with _changing(common, name) as admin:
        admin.quota_hold(name, key, seconds, _CHANGED_BY)
        status = _changed_status(admin, name, key)
    state = f"is on hold until {_hold_end(status)} UTC" if status.held_until else "is not on hold"
    _report(common, name, key, status, state)


@contextmanager
def _changing(common: GlobalOptions, name: str) -> Iterator[Admin]:
    with database.open_backend(common) as backend:
        require_quota(HostView(backend), name)
        yield backend.admin


def _changed_status(admin: Admin, name: str, key: str | None) -> QuotaStatus | QuotaKeyStatus:
    (status,) = admin.quota_list(QuotaQuery(name, key))
    return status if key is None else status.keys[0]


def _report_limits(common: GlobalOptions, admin: Admin, name: str, key: str | None) -> None:
    status = _changed_status(admin, name, key)
    limits = [
        f"{each.replace('_', ' ')} {_limit(status, each)}" for each in check_quota_fields((), key)
    ]
    _report(common, name, key, status, f"has {', '.join(limits)}")


def _report(
    common: GlobalOptions,
    name: str,
    key: str | None,
    status: QuotaStatus | QuotaKeyStatus,
    state: str,
) -> None:
    subject = f"quota {name}" if key is None else f"key {key!r} of quota {name}"
    text = escape_controls(f"{subject} {state}")
    output.print_result({"name": name, **status.to_dict()}, text, as_json=common.json)
