"""The time zone of a `datetime` or `time`, of which JSON keeps at most the offset."""

from __future__ import annotations

import os
from contextlib import suppress
from datetime import UTC, datetime, time, timedelta, timezone, tzinfo
from typing import Any, Final

#: An IANA key, or the seconds and name of a fixed offset. None means that JSON keeps everything.
Zone = str | tuple[float, str | None] | None
#: The key of a zone that cannot be restored.
NO_KEY: Final = ""
_MINUTE: Final = timedelta(minutes=1)


def zone_of(value: datetime | time) -> Zone:
    """Return what must be stored to restore the zone of `value`."""
    zone = value.tzinfo
    if zone is None or zone is UTC:
        return None
    from zoneinfo import ZoneInfo  # noqa: PLC0415  # slow to import

    if isinstance(zone, ZoneInfo):
        return zone.key or NO_KEY
    offset = None
    with suppress(AttributeError, TypeError):  # a custom class may expect a datetime
        offset = zone.utcoffset(None)
    if offset is None:
        return _key_of(zone)
    name = zone.tzname(None) if type(zone) is timezone else None
    if name == timezone(offset).tzname(None):
        name = None
    return (offset.total_seconds(), name) if name or offset % _MINUTE else None


def _key_of(zone: tzinfo) -> str:
    """Return the IANA key of a zone of pytz or dateutil."""
    key = getattr(zone, "zone", None) or getattr(zone, "_filename", None)
    if type(zone).__name__ == "tzlocal":  # as in the responses of boto3
        key = os.environ.get("TZ", "").lstrip(":") or os.path.realpath("/etc/localtime")
    if not isinstance(key, str):
        return NO_KEY
    from zoneinfo import ZoneInfo  # noqa: PLC0415  # slow to import

    with suppress(KeyError, ValueError, OSError):
        return ZoneInfo(key.replace(os.sep, "/").rpartition("zoneinfo/")[2]).key
    return NO_KEY


def in_zone(value: datetime | time, zone: Any, fold: int, offset_s: float) -> datetime | time:  # noqa: ANN401
    """Return a decoded value in its stored zone. Raises ValueError if that is not available."""
    if zone is None:
        return value.replace(fold=fold)
    if not isinstance(zone, str):
        seconds, name = zone
        offset = timedelta(seconds=seconds)
        target: tzinfo = timezone(offset, name) if name else timezone(offset)
    else:
        target = _load(zone)
    if isinstance(value, time):
        return value.replace(tzinfo=target, fold=fold)
    stored = value.utcoffset()
    if stored is None or abs(stored - timedelta(seconds=offset_s)) >= _MINUTE:
        return value  # a validator has converted it, or it was edited
    for each in (fold, 1 - fold):  # pytz does not set `fold`
        local = value.replace(tzinfo=target, fold=each)
        if abs((local.utcoffset() or timedelta()) - stored) < _MINUTE:  # JSON rounds an offset
            return local
    return value.astimezone(target)  # the rules of the zone have changed


def _load(key: str) -> tzinfo:
    from zoneinfo import ZoneInfo  # noqa: PLC0415  # slow to import

    if key == NO_KEY:
        raise ValueError(
            "the tzinfo of a datetime or time has no IANA key; use a ZoneInfo or a fixed offset"
        )
    try:
        return ZoneInfo(key)
    except (KeyError, ValueError, OSError):
        raise ValueError("a stored time zone is unknown here; install or update tzdata") from None
