"""Normalize Spark SQL, so that regular expressions can recognize its statements and names."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Final

#: The parts of the name of a table or database, without quotes.
Name = tuple[str, ...]

#: In `Statement.text`, this stands for a string or a quoted identifier.
QUOTED: Final = r"#\d+"
_PART: Final = rf"(?!identifier \()(?:\w+|{QUOTED})"
#: Matches a whole name in `Statement.text`, unless an expression or a variable computes it.
NAME: Final = rf"(?>identifier \( {QUOTED} \)|{_PART}(?: \. {_PART})*)(?! [.${{])"
_TOKEN: Final = re.compile(
    r"""--[^\r\n]* | /\*
    | `(?:``|[^`])*+` | [rR]'[^']*' | [rR]"[^"]*" | '(?:\\.|[^'\\])*+' | "(?:\\.|[^"\\])*+"
    | :\w+ | \{\w+\} | \w+ | [^\s;\#]""",
    re.DOTALL | re.VERBOSE,
)
_COMMENT_DELIMITER: Final = re.compile(r"/\*|\*/")


class Statement:
    """A statement whose `text` has no comments or quoted text, and one space between tokens.

    `args` and `fields` are the parameters and format fields of `SparkSession.sql`.
    """

    def __init__(self, source: str, args: object, fields: Mapping[str, object]) -> None:
        parameters = {f"{{{key}}}": value for key, value in fields.items()}
        positional: Iterator[object] = iter(())
        if isinstance(args, dict):
            parameters |= {f":{key}": value for key, value in args.items()}
        elif isinstance(args, list):
            positional = iter(args)
        self._values: list[str] = []
        words = []
        for token in _tokens(source):
            if token == "?":  # noqa: S105
                value = next(positional, None)
            elif token[-1] in "`'\"":
                value = _unquote(token)
            else:
                value = parameters.get(token)
            if isinstance(value, str):
                words.append(f"#{len(self._values)}")
                self._values.append(value)
            else:
                words.append(token)
        self.text = " ".join(words)

    def value(self, word: str) -> str:
        """Return the text for which a word stands."""
        if word.startswith("#"):
            return self._values[int(word[1:])]
        return word

    def name(self, text: str | None) -> Name:
        """Return the parts of a match of `NAME`."""
        if not text:
            return ()
        if text.endswith(")"):  # IDENTIFIER('name')
            return parse_name(self.value(text.split()[2]))
        parts = tuple(map(self.value, text.split(" . ")))
        if any("{" in part for part in parts):  # variables are also substituted inside quotes
            return ()
        return parts


def parse_name(source: str) -> Name:
    """Split a name such as ``sales.`order items` ``. The result is empty if it is no name."""
    statement = Statement(source, None, {})
    if re.fullmatch(NAME, statement.text, re.IGNORECASE):
        return statement.name(statement.text)
    return ()


def quote_name(name: Name) -> str:
    """Return a name as SQL."""
    return ".".join(f"`{part.replace('`', '``')}`" for part in name)


def _tokens(source: str) -> Iterator[str]:
    position = 0
    while match := _TOKEN.search(source, position):
        position = match.end()
        if match[0] == "/*":
            position = _end_of_comment(source, position)
        elif not match[0].startswith("--"):
            yield match[0]


def _end_of_comment(source: str, position: int) -> int:
    depth = 1  # comments can be nested
    for match in _COMMENT_DELIMITER.finditer(source, position):
        depth += 1 if match[0] == "/*" else -1
        if depth == 0:
            return match.end()
    return len(source)


def _unquote(token: str) -> str:
    if token.startswith("`"):
        return token[1:-1].replace("``", "`")
    if token[0] in "rR":
        return token[2:-1]
    escapes = {"n": "\n", "r": "\r", "t": "\t"}
    return re.sub(r"\\(.)", lambda match: escapes.get(match[1], match[1]), token[1:-1])
