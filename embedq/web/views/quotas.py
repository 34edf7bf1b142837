"""The list of quotas, and their actions."""

from __future__ import annotations

from collections.abc import Callable
from http import HTTPStatus
from typing import TYPE_CHECKING, Final

from starlette.responses import Response

from embedq.access.quota_input import parse_quota_texts
from embedq.access.quotas import find_quota, require_quota
from embedq.access.view import HostView
from embedq.broker.limits.options import LimitValues, check_quota_fields
from embedq.broker.limits.quota_status import QuotaQuery
from embedq.clock import parse_duration
from embedq.errors import InvalidOption, UsageError
from embedq.web.context import Context

if TYPE_CHECKING:
    from embedq.broker.admin import Admin

_CHANGED_BY: Final = "dashboard"
#: The number of keys that are shown for each quota in the list, and for a single quota.
_LISTED_KEYS: Final = 5
_DETAIL_KEYS: Final = 100


def quota_list(context: Context) -> Response:
    """List the quotas with their busiest keys, or show one quota with more keys."""
    name = context.params.get("name")
    if name is None:
        shown = _LISTED_KEYS
        found = context.reader.quota_list(QuotaQuery(keys=shown + 1))
    else:
        shown = _DETAIL_KEYS
        found = [find_quota(context.reader, name, keys=shown + 1)]
    return context.render("quotas.html", quotas=found, shown_keys=shown, is_single=bool(name))


def change_form(context: Context) -> Response:
    """Ask for the values of an action and, with the parameter `ask_key`, for the key."""
    return _form(context, None)


def set_limits(context: Context) -> Response:
    """Override the limits whose fields are filled in."""

    def change(admin: Admin, name: str, key: str | None) -> str:
        texts = {each: context.params.get(each, "") for each in LimitValues.__struct_fields__}
        given = {field: text for field, text in texts.items() if text.strip()}
        if not given:
            raise InvalidOption("all limits are empty", hint="enter at least one new value")
        admin.quota_set(name, key, parse_quota_texts(given, key), _CHANGED_BY)
        return "quota-set"

    return _apply(context, change)


def reset_limits(context: Context) -> Response:
    """Restore the declared limits."""

    def change(admin: Admin, name: str, key: str | None) -> str:
        admin.quota_reset(name, key, [], _CHANGED_BY)
        return "quota-reset"

    return _apply(context, change)


def hold(context: Context) -> Response:
    """Start a hold, or end it if the duration is 0."""

    def change(admin: Admin, name: str, key: str | None) -> str:
        text = context.text("duration").strip()
        seconds = parse_duration(float(text) if text.isdecimal() else text, "duration")
        admin.quota_hold(name, key, seconds, _CHANGED_BY)
        return "quota-held" if seconds else "quota-released"

    return _apply(context, change)


def _apply(context: Context, change: Callable[[Admin, str, str | None], str]) -> Response:
    """Make a change, which returns the code of its notice, or show the form with the error."""
    name = context.text("name")
    try:
        with context.source.writable() as backend:
            require_quota(HostView(backend), name)
            done = change(backend.admin, name, context.params.get("key"))
    except UsageError as error:
        return _form(context, error)
    return context.redirect("/quotas", done=done)


def _form(context: Context, error: UsageError | None) -> Response:
    asks_key = "ask_key" in context.params
    key = None if asks_key else context.params.get("key")
    quota = find_quota(context.reader, context.text("name"), key)
    return context.render(
        "quota_form.html",
        HTTPStatus.OK if error is None else HTTPStatus.BAD_REQUEST,
        quota=quota,
        key=key,
        asks_key=asks_key,
        limits=check_quota_fields((), "" if asks_key else key),
        error=error,
    )
