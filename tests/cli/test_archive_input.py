"""Compressed files, archives and workbooks that are given to a command that reads text."""

import base64
import bz2
import gzip
import io
import lzma
import zipfile
from pathlib import Path

import pytest

from embedq.cli.archives import refuse_archive
from embedq.errors import InvalidPayload

TEXT = b"id,item\n1,teapot\n"


def zipped(name):
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w") as archive:
        archive.writestr(zipfile.ZipInfo(name), TEXT)
    return buffer.getvalue()


#: The content of a file, by the remedy that its error must name.
FILES = {
    "gzip -dc": gzip.compress(TEXT, mtime=0),
    "bzip2 -dc": bz2.compress(TEXT),
    "xz -dc": lzma.compress(TEXT),
    "zstd -dc": b"\x28\xb5\x2f\xfd\x20\x11\x89\x00\x00" + TEXT,
    "extract": zipped("orders.csv"),
    "save the workbook as CSV": zipped("xl/workbook.xml"),
    "save it as CSV": b"\xd0\xcf\x11\xe0\xa1\xb1\x1a\xe1" + TEXT,
}


@pytest.mark.parametrize("remedy", FILES)
@pytest.mark.parametrize(
    "command",
    [
        "put q --lines --file f",
        "put q --lines --file f --encoding cp1252",
        "put q --lines --file f --content-type json",
        "put q --csv --file f",
        "jobs enqueue ship --queue q --csv f",
        "import f",
    ],
)
def test_archive_is_refused_with_its_remedy(embedq, command, remedy):
    Path("f").write_bytes(FILES[remedy])
    code, error = embedq.error(*command.split())
    assert (code, error["code"]) == (2, "invalid_payload")
    assert remedy in error["hint"]
    assert not embedq.db.exists()


@pytest.mark.parametrize("options", [(), ("--lines", "--content-type", "bytes")])
def test_archive_can_be_put_as_bytes(embedq, options):
    data = FILES["gzip -dc"]
    embedq.ok("put", "q", "-", *options, stdin=data)
    messages = embedq.json("peek", "q")["messages"]
    assert b"\n".join(base64.b64decode(each["body"]) for each in messages) == data


@pytest.mark.parametrize("text", ["PK", "BZh9", "BZh91 is a part number", "("])
def test_text_that_resembles_a_signature_is_stored(embedq, text):
    embedq.ok("put", "q", "-", "--lines", stdin=text)
    assert embedq.bodies() == [text]


@pytest.mark.parametrize("remedy", FILES)
def test_signature_may_arrive_one_byte_at_a_time(remedy):
    with pytest.raises(InvalidPayload):
        list(refuse_archive((bytes([byte]) for byte in FILES[remedy]), "f"))


def test_short_first_line_does_not_wait_for_more_input():
    chunks = iter([b"P\n", b"later\n"])
    assert next(refuse_archive(chunks, "f")) == b"P\n"
    assert list(chunks) == [b"later\n"]
