"""The typed signatures of the API reference."""

from collections.abc import Callable
from datetime import timedelta
from typing import Literal, TypedDict, Unpack, overload

from docs_signatures import signature_of

Mode = Literal["fast", "Mode"]


class Options(TypedDict, total=False):
    delay: str | float | timedelta | None
    hook: Callable[[int], object]


def test_aliases_are_expanded_in_evaluated_and_quoted_annotations():
    def evaluated(mode: Mode | None = "fast") -> None: ...
    def quoted(mode: "Mode | None" = "fast") -> "None": ...

    expected = 'def f(mode: Literal["fast", "Mode"] | None = "fast") -> None'
    assert signature_of("f", evaluated) == signature_of("f", quoted) == expected


def test_long_signature_is_wrapped_and_followed_by_its_options():
    async def send(body: bytes, /, *, retries: int = 3, **options: Unpack[Options]) -> int: ...

    assert signature_of("send", send).splitlines() == [
        "async def send(",
        "    body: bytes,",
        "    /,",
        "    *,",
        "    retries: int = 3,",
        "    **options: Unpack[Options],",
        ") -> int",
        "",
        "class Options(TypedDict, total=False):",
        "    delay: Duration | None",
        "    hook: Callable[[int], object]",
    ]


def test_overloads_replace_the_implementation():
    @overload
    def double(value: int) -> int: ...
    @overload
    def double(value: str) -> str: ...
    def double(value):
        return value * 2

    assert signature_of("f", double) == "def f(value: int) -> int\ndef f(value: str) -> str"
