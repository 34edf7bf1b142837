"""Finding and redacting the quotas that the commands and the dashboard show."""

from __future__ import annotations

from difflib import get_close_matches
from typing import TYPE_CHECKING

from msgspec.structs import replace

from embedq.broker.limits.quota_status import QuotaQuery, QuotaStatus
from embedq.errors import QuotaNotFound, short_repr

if TYPE_CHECKING:
    from embedq.access.view import View
    from embedq.broker.redaction.redactor import Redactor


def require_quota(view: View, name: str) -> None:
    """Raise QuotaNotFound unless a quota is listed. The host would accept any name."""
    names = [each.name for each in view.quota_list(QuotaQuery())]
    if name not in names:
        similar = " or ".join(map(repr, get_close_matches(name, names)))
        raise QuotaNotFound(
            f"quota {short_repr(name)} does not exist",
            hint=f"did you mean {similar}?" if similar else QuotaNotFound.hint,
        )


def find_quota(view: View, name: str, key: str | None = None, keys: int = 0) -> QuotaStatus:
    """Return a listed quota with one key, or with its `keys` busiest. Raises QuotaNotFound."""
    require_quota(view, name)
    (status,) = view.quota_list(QuotaQuery(name, key, keys))
    return status


def redact_keys(status: QuotaStatus, redact: Redactor) -> QuotaStatus:
    """Return a status as it may be displayed."""
    keys = [replace(each, key=redact.limit_key(each.key)) for each in status.keys]
    return replace(status, keys=keys)
