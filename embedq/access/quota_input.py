"""Parsing of the quota values that an operator types into a command or a form."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from embedq.broker.limits.options import QuotaValues, check_quota_fields, parse_values
from embedq.errors import InvalidOption

UNLIMITED: Final = "unlimited"
_INTEGER: Final = re.compile("-?[0-9]{1,18}")


def parse_quota_texts(texts: Mapping[str, str], key: str | None) -> QuotaValues:
    """Return the values for `Admin.quota_set`, given their texts by name. Raises InvalidOption."""
    check_quota_fields(texts, key)
    values = {name: _value(name, text.strip()) for name, text in texts.items()}
    try:
        parse_values(values)
    except InvalidOption as error:
        error.hint = f'{error.hint or "use a number such as 10"}; "{UNLIMITED}" removes the limit'
        raise
    return values


def _value(name: str, text: str) -> str | int | None:
    if text.lower() == UNLIMITED:
        return None
    return int(text) if name.startswith("concurrency") and _INTEGER.fullmatch(text) else text
