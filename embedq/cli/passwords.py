"""Hide the passwords of PostgreSQL URLs in error messages and in the process title.

Settings remove a password when they are read. This covers the URLs that are not read as a setting,
such as a misplaced argument, and also those that are malformed or truncated.
"""

from __future__ import annotations

import re
import sys
from typing import Final

_IN_USER_PART: Final = r"""(?xi)
    (postgres[\w+]*:[/\\]+[^:/\\?\[\s]*:)   # pathlib reduces the two slashes to one separator
    (?!\s|password@)                        # the end of a URL, or an example in a hint
    (?!\d+(?:[/\\?,;:.)'"`][^@\s]*)?(?!\S))   # a port
    (?:.+(?=@)|\S+)                         # a truncated URL has no @
"""
_IN_QUERY: Final = r"(?i)([?&](?:\w*password|oauth_client_secret)=)(?:(?!&\w+=|'?(?!\S)).)+"
#: libpq's other syntax, as in "host=db password='a b'".
_KEYWORD: Final = r"(?<![\w?&-])(?:host|hostaddr|dbname|user)="
_IN_KEYWORDS: Final = r"(?<![\w?&])(\w*password=)(?:'(?:\\.|[^'])*'?|\S+)"


def mask_passwords(text: str) -> str:
    """Replace each password of a PostgreSQL URL or connection string with an asterisk."""
    if "password=" in text and re.search(_KEYWORD, text):
        text = re.sub(_IN_KEYWORDS, r"\1*", text)
    if "postgres" not in text.lower():
        return text
    return re.sub(_IN_USER_PART, r"\1*", re.sub(_IN_QUERY, r"\1*", text))


def mask_process_title() -> None:
    """Hide passwords from `ps`, where the platform allows that."""
    if any(mask_passwords(each) != each for each in sys.orig_argv):
        from embedq.platform.processes import rewrite_title  # noqa: PLC0415  # lazy import

        rewrite_title(mask_passwords)
