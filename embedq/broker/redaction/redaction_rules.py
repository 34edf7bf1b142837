"""The form in which an application's redaction settings are stored in its database.

A rule is a pair of a kind and a text:

* "pattern": a regular expression.
* "literal": the digest of a pattern that is plain text, and may therefore be a secret itself.
* "function": the name of a redact function, which other processes cannot call.
* "name": a name from `redact_args`.
* "position": the positional arguments of one job that have such a name.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Collection, Iterable, Iterator, Sequence
from hashlib import blake2b
from typing import Final

from embedq.broker.redaction.redaction import HIDDEN, Patterns, Redact

Rule = tuple[str, str]

_PLAIN: Final = r"(?:[^\\.^$*+?{}\[\]|()]|\\[^A-Za-z0-9])+"


def setting_rules(redact: Redact | None, names: Iterable[str]) -> Iterator[Rule]:
    """Yield the rules for the settings `redact` and `redact_args`."""
    yield from (("name", name.casefold()) for name in names)
    if isinstance(redact, Patterns):
        for pattern in redact.texts:
            if re.fullmatch(rf"{_PLAIN}(?:\|{_PLAIN})*", pattern):
                for each in re.findall(_PLAIN, pattern):
                    text = re.sub(r"\\(.)", r"\1", each, flags=re.DOTALL)
                    yield "literal", f"{len(text)}:{ord(text[0])}:{_digest(text)}"
            else:
                yield "pattern", pattern
    elif redact is not None:
        yield "function", getattr(redact, "__qualname__", type(redact).__qualname__)


def position_rules(job: str, parameters: Sequence[str], names: Collection[str]) -> Iterator[Rule]:
    """Yield the rules for a job's positional parameters, the last of which can be "*name"."""
    hidden = {name.casefold() for name in names}
    for index, name in enumerate(parameters):
        if name.lstrip("*").casefold() in hidden:
            yield "position", f"{index}{'+' if name.startswith('*') else ''}:{job}"


def parse_position(text: str) -> tuple[str, range]:
    """Return the job and the positions of a rule. A damaged rule covers all positions."""
    index, _, job = text.partition(":")
    if not index.rstrip("+").isdecimal():
        return job, range(sys.maxsize)
    first = int(index.rstrip("+"))
    return job, range(first, sys.maxsize if index.endswith("+") else first + 1)


class Literals:
    """A redaction function for "literal" rules: length, first character and digest."""

    def __init__(self, rules: Iterable[str]) -> None:
        self._rules = [rule.split(":") for rule in rules]

    def __call__(self, text: str) -> str:
        """Return `text` with every occurrence replaced by "[hidden]"."""
        for length, first, digest in sorted(self._rules, key=lambda rule: -int(rule[0])):
            size, character = int(length), chr(int(first))
            parts, done, at = [], 0, 0
            while (at := text.find(character, at)) >= 0:
                if _digest(text[at : at + size]) == digest:
                    parts.append(text[done:at])
                    at = done = at + size
                else:
                    at += 1
            text = HIDDEN.join([*parts, text[done:]])
        return text


def _digest(text: str) -> str:
    return blake2b(text.encode(errors="surrogatepass"), digest_size=16).hexdigest()
