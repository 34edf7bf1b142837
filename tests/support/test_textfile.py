"""Reading of user-supplied text files."""

import json
import tomllib
from pathlib import Path

import msgspec
import pytest

from embedq import InvalidOption
from embedq.support.textfile import MAX_BYTES, decode_text, expand_path, parse_file, read_text
from tests.platforms import WINDOWS


@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be"])
def test_byte_order_marks_and_line_endings_are_normalized(encoding, newline):
    assert decode_text(f"\ufeffé{newline}b{newline}".encode(encoding), "file") == "é\nb\n"


@pytest.mark.parametrize("mark", [b"", b"\xef\xbb\xbf"])
def test_invalid_utf8_is_reported_with_its_line(mark):
    with pytest.raises(InvalidOption) as caught:
        decode_text(mark + "a\nb\né".encode("cp1252"), "file")
    assert caught.value.details["line"] == 3


def test_marks_of_joined_files_are_removed():
    assert decode_text("\ufeffa\r\n\ufeffb".encode(), "file") == "a\nb"


def test_utf16_without_a_byte_order_mark_is_rejected():
    with pytest.raises(InvalidOption, match="UTF-16"):
        decode_text("abc".encode("utf-16-le"), "file")


def test_size_limit(path):
    path.write_bytes(b"a" * MAX_BYTES)
    assert len(read_text(path, "file")) == MAX_BYTES
    path.write_bytes(b"a" * (MAX_BYTES + 1))
    with pytest.raises(InvalidOption, match="limit"):
        read_text(path if WINDOWS else "/dev/zero", "file")


def test_missing_file_is_named(path):
    with pytest.raises(InvalidOption, match=path.name):
        read_text(path, "file")


@pytest.mark.parametrize("home", ["~", "$HOME", "${HOME}"])
def test_home_directory_is_expanded(home, tmp_path, monkeypatch):
    monkeypatch.setenv("USERPROFILE" if WINDOWS else "HOME", str(tmp_path))
    assert expand_path(f"{home}/a") == tmp_path / "a"
    assert expand_path(f"{home}WORK/a") == Path(f"{home}WORK/a")


@pytest.mark.parametrize("depth", [1, 200_000])
@pytest.mark.parametrize(
    ("parse", "prefix"), [(json.loads, ""), (msgspec.json.decode, ""), (tomllib.loads, "a = ")]
)
@pytest.mark.usefixtures("paused_gc")
def test_malformed_or_deeply_nested_file_is_rejected(path, parse, prefix, depth):
    path.write_text(prefix + "[" * depth)
    with pytest.raises(InvalidOption, match=path.name):
        parse_file(path, "configuration", parse)
