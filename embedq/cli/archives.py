"""Detection of compressed files, archives and workbooks in input that must be text."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

from embedq.errors import InvalidPayload


class _Format(NamedTuple):
    description: str
    remedy: str


def _compressed_with(program: str) -> _Format:
    remedy = f"decompress it first, for example with `{program} -dc FILE`"
    return _Format(f"compressed with {program}", remedy)


#: The formats by the bytes with which their files start.
_SIGNATURES: Final = {
    b"\x1f\x8b\x08": _compressed_with("gzip"),
    **{b"BZh%d1AY&SY" % level: _compressed_with("bzip2") for level in range(1, 10)},
    b"\xfd7zXZ\x00": _compressed_with("xz"),
    b"\x28\xb5\x2f\xfd": _compressed_with("zstd"),
    b"PK\x03\x04": _Format(
        "a zip archive or a workbook such as .xlsx",
        "extract the archive first, or save the workbook as CSV UTF-8",
    ),
    b"\xd0\xcf\x11\xe0": _Format(
        "an Office document such as an .xls workbook", "save it as CSV UTF-8"
    ),
}


def refuse_archive(chunks: Iterator[bytes], name: str) -> Iterator[bytes]:
    """Yield the undecoded content of the input `name`, unless it starts with a known signature.

    Data is held back only while it is a prefix of a signature, so no line of a pipe is delayed.
    """
    start = b""
    for chunk in chunks:
        start += chunk
        if not any(signature.startswith(start) for signature in _SIGNATURES):
            break
    for signature, found in _SIGNATURES.items():
        if start.startswith(signature):
            message = f"expected text, but {name} is {found.description}"
            raise InvalidPayload(message, hint=found.remedy, line=1)
    yield start
    yield from chunks
