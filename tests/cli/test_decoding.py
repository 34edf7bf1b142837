"""Decoding of the input of commands: encodings, line endings and data that is not text."""

import base64
import gzip
import io
import lzma
import os
import tarfile
import zipfile
from pathlib import Path

import pytest
from hypothesis import given, strategies as st

from embedq.cli.line_input import Input
from embedq.errors import InvalidPayload
from embedq.support.textfile import iter_utf8

TEXT = b"id,item\n1,teapot\n"


def zipped():
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w") as archive:
        archive.writestr(zipfile.ZipInfo("orders.csv"), TEXT)
    return buffer.getvalue()


ARCHIVES = {
    "gzip": gzip.compress(TEXT, mtime=0),
    "xz": lzma.compress(TEXT),
    "zip": zipped(),
    "tar": tarfile.TarInfo("orders.csv").tobuf() + TEXT,
}


@pytest.mark.parametrize("archive", ARCHIVES)
@pytest.mark.parametrize(
    "command",
    [
        "put q --lines --file f",
        "put q --lines --file f --encoding latin-1",
        "put q --lines --file f --content-type json",
        "put q --file f --content-type json",
        "put q --csv --file f",
        "jobs enqueue ship --queue q --csv f",
        "import f",
    ],
)
def test_archive_is_refused(embedq, command, archive):
    Path("f").write_bytes(ARCHIVES[archive])
    code, error = embedq.error(*command.split())
    assert (code, error["code"]) == (2, "invalid_payload")
    assert all(part in error["hint"] for part in ("--encoding", "extract", "--content-type bytes"))
    assert not embedq.db.exists()


@pytest.mark.parametrize("options", [(), ("--lines", "--content-type", "bytes")])
def test_archive_can_be_put_as_bytes(embedq, options):
    embedq.ok("put", "q", "-", *options, stdin=ARCHIVES["gzip"])
    messages = embedq.json("peek", "q")["messages"]
    assert b"\n".join(base64.b64decode(each["body"]) for each in messages) == ARCHIVES["gzip"]


@pytest.mark.parametrize("encoding", ["cp850", "cp037", "utf-7", "utf-16-be", "utf-32"])
@pytest.mark.parametrize("mode", ["--lines", "--content-type=text"])
def test_encoding_takes_any_python_codec(embedq, encoding, mode):
    embedq.ok("put", "q", "-", mode, "--encoding", encoding, stdin="Zoë".encode(encoding))
    assert embedq.bodies() == ["Zoë"]


def test_byte_order_mark_overrides_the_encoding(embedq):
    embedq.ok("put", "q", "-", "--lines", "--encoding", "cp1252", stdin="Zoë".encode("utf-8-sig"))
    assert embedq.bodies() == ["Zoë"]


def test_marks_of_joined_files_are_removed(embedq):
    embedq.ok("put", "q", "-", "--lines", stdin="\ufeffa\r\n\ufeffb\r\ufeffc")
    assert embedq.bodies() == ["a", "b", "c"]


@pytest.mark.parametrize("invalid", [b"\xe9", b"\0"])
def test_invalid_last_line_of_a_large_file_stores_nothing(embedq, invalid):
    Path("f").write_bytes((b"x" * 999 + b"\n") * 3000 + invalid)
    code, error = embedq.error("put", "q", "--lines", "--file", "f")
    assert (code, error["details"]) == (2, {"line": 3001, "stored_lines": 0})
    assert not embedq.db.exists()


def test_lines_of_a_file_need_no_temporary_file(embedq, monkeypatch):
    Path("f").write_bytes((b"x" * 99_999 + b"\n") * 20)
    monkeypatch.setattr("tempfile.tempdir", "missing")
    assert "20 messages" in embedq.ok("put", "q", "--lines", "--file", "f")


def test_file_is_read_from_its_current_position(tmp_path):
    (tmp_path / "f").write_bytes(b"skipped\none\n")
    with (tmp_path / "f").open("rb") as stream:
        stream.seek(8)
        source = Input(stream, "f")
        source.check_text()
        assert list(source.lines()) == [(1, b"one")]


@pytest.mark.parametrize("interrupt", [KeyboardInterrupt(), SystemExit(143)])
def test_interrupt_stores_the_lines_that_were_read_from_a_pipe(embedq, monkeypatch, interrupt):
    def read(_self):
        for chunk in chunks:
            return chunk
        raise interrupt

    chunks = iter([b"one\n", b"two\nthr"])
    monkeypatch.setattr(Input, "_read", read)
    monkeypatch.setattr(Input, "check_text", lambda _self: None)
    assert "stored the first 2 lines" in embedq("put", "q", "-", "--lines").stderr
    assert embedq.bodies() == ["one", "two"]


@pytest.mark.parametrize("line", [b"a", b"longer"])
def test_first_line_of_a_pipe_does_not_wait_for_more_input(line):
    reader, writer = os.pipe()
    with os.fdopen(reader, "rb") as stream, os.fdopen(writer, "wb", buffering=0) as pipe:
        pipe.write(line + b"\n")
        lines = Input(stream, "f").lines()
        assert [next(lines), next(lines)] == [(1, line), None]
        pipe.write(b"next\n")
        assert next(lines) == (2, b"next")


@given(
    endings=st.lists(st.sampled_from(["\n", "\r\n", "\r"]), max_size=6),
    invalid=st.sampled_from(["\0", "\udc00"]),
    encoding=st.sampled_from(["utf-8", "utf-8-sig", "utf-16"]),
    size=st.integers(1, 40),
    keep_endings=st.booleans(),
)
def test_refusal_names_the_line_for_any_chunk_size(endings, invalid, encoding, size, keep_endings):
    text = "".join(f"é{ending}" for ending in endings) + f"{invalid}x\ny\n"
    data = text.encode(encoding, "surrogatepass")
    chunks = [data[start : start + size] for start in range(0, len(data), size)]
    with pytest.raises(InvalidPayload) as caught:
        list(iter_utf8(chunks, "f", keep_endings=keep_endings))
    assert caught.value.details["line"] == len(endings) + 1
