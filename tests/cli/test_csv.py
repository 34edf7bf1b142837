"""`embedq put --csv`."""

import csv
import io
import json
import tracemalloc
from dataclasses import dataclass
from pathlib import Path

import pytest

from embedq import Broker
from embedq.cli.csv_input import CsvReader
from embedq.cli.line_input import Input
from embedq.errors import InvalidPayload

ROWS = [
    {"id": "007", "note, short": 'Zoë said "a;b,c"'},
    {"id": "8", "note, short": "two\n\nlines\tand a tab"},
    {"id": "9", "note, short": ""},
]


def read(data, **options):
    stream = io.BytesIO(data.encode() if isinstance(data, str) else data)
    return [json.loads(body) for _, body in CsvReader(Input(stream, "f"), **options).messages()]


@pytest.mark.parametrize("delimiter", ",;\t")
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize("quoting", [csv.QUOTE_MINIMAL, csv.QUOTE_ALL])
def test_every_dialect_gives_the_same_rows(delimiter, encoding, newline, quoting):
    text = io.StringIO()
    writer = csv.writer(text, delimiter=delimiter, quoting=quoting, lineterminator="\n")
    writer.writerows([ROWS[0], *(row.values() for row in ROWS)])
    expected = [{name: cell.replace("\n", newline) for name, cell in row.items()} for row in ROWS]
    assert read(text.getvalue().replace("\n", newline).encode(encoding)) == expected


@pytest.mark.parametrize("inner", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize("outer", ["\n", "\r\n", "\r"])
def test_line_endings_inside_a_quoted_value_are_kept(inner, outer):
    assert read(f'id,note{outer}1,"a{inner}b"{outer}') == [{"id": "1", "note": f"a{inner}b"}]


def test_tsv_value_may_start_with_a_quote():
    rows = '1\t"Heroes" live\r\n2\t"say ""hi"""\n3\t12" single\n'
    titles = ['"Heroes" live', 'say "hi"', '12" single']
    assert [row["title"] for row in read(f"id\ttitle\n{rows}")] == titles
    assert [row["title"] for row in read(rows, columns="id,title")] == titles
    for invalid in ('id,title\n1,"Heroes" live\n', 'id\ttitle\n1\t"open\n2\t"x" y\n'):
        with pytest.raises(InvalidPayload, match="line 2"):
            read(invalid)


@pytest.mark.parametrize(
    ("data", "options"),
    [
        ("sep=;\na;b\n1;x", {}),
        ("\n,,\n,a,b,\n,,\n,1,x,,\n\n", {}),
        ('a, b\n1, "x"', {}),
        ("Report\n\na;b\n1;x", {"header_row": 3}),
        ("1\tx", {"columns": "a,b"}),
        ("a:b\n1:x", {"delimiter": ":"}),
    ],
)
def test_spreadsheet_layouts(data, options):
    assert read(data, **options) == [{"a": "1", "b": "x"}]


def test_single_column_and_large_field():
    assert read("name\n" + "x" * 200_000) == [{"name": "x" * 200_000}]


@pytest.mark.parametrize(
    ("data", "line", "cause"),
    [
        ("a,b;c\n1,2;3", 1, "comma or semicolon"),
        ("Report\na;b\n1;2", 1, "--header-row"),
        ("1,x\n2,y", 1, "--columns"),
        ("a,a\n1,2", 1, "'a'"),
        ('a,b\n1,"x\ny"\n2', 4, "got 1"),
        ("a,b\n1,2,3", 2, "got 3"),
        ('a,b\n1,"x\n2,y', 2, "quote"),
        ("a,b\n1,2\na,b", 3, "repeated"),
        (b"a,b\n1,\xe9", 2, "--encoding"),
        (b"PK\x03\x04\x14\0", 1, "workbook"),
        ('{"a": 1, "b": 2}', 1, "--content-type json"),
    ],
)
def test_ambiguous_or_invalid_input_names_the_line_and_cause(data, line, cause):
    with pytest.raises(InvalidPayload, match=cause) as caught:
        read(data)
    assert caught.value.details["line"] == line


@pytest.mark.parametrize(
    ("kind", "text", "decimal", "value"),
    [
        ("int", " -12 ", None, -12),
        ("int", "12.0", None, 12),
        ("int", "1,234,567", None, 1234567),
        ("int", "", None, None),
        ("float", "9,50", None, 9.5),
        ("float", "1.234,5", None, 1234.5),
        ("float", "1,234.5", None, 1234.5),
        ("float", "1.234", ",", 1234),
        ("float", "1.234", ".", 1.234),
        ("bool", "FALSE", None, False),
        ("json", "[1]", None, [1]),
    ],
)
def test_type_conversion(kind, text, decimal, value):
    assert read(f"a;b\nx;{text}", types=[f"b={kind}"], decimal=decimal)[0]["b"] == value


@pytest.mark.parametrize(
    ("kind", "text"),
    [
        *(("float", text) for text in ("1.234", "1,234", "nan", "1e999", "1.2.3")),
        *(("int", text) for text in ("1.5", "1.000", "1.23E+15")),
        ("bool", "maybe"),
        ("json", "{"),
    ],
)
def test_ambiguous_or_invalid_value_is_refused(kind, text):
    with pytest.raises(InvalidPayload, match=r"line 2.*'b'"):
        read(f"a;b\nx;{text}", types=[f"b={kind}"])


@dataclass
class Order:
    id: int
    item: str


def test_rows_decode_to_the_type_of_the_queue(embedq):
    Path("f.csv").write_bytes("id;item\r\n1;thé\r\n".encode("cp1252"))
    embedq.ok("put", "q", "--csv", "f.csv", "--type", "id=int", "--encoding", "cp1252")
    with Broker(embedq.db) as broker, broker.queue("q", Order).get(timeout=0) as delivery:
        assert delivery.body == Order(1, "thé")


def test_numbers_stay_strings_with_a_hint(embedq):
    assert "--type id=int" in embedq("put", "q", "-", "--csv", stdin="id\n1").stderr
    assert embedq.bodies() == ['{"id":"1"}']


def test_an_error_in_the_last_row_stores_nothing(embedq):
    code, error = embedq.error("put", "q", "a,b\n" + "1,2\n" * 2500 + "3", "--csv")
    assert (code, error["details"]) == (2, {"line": 2502, "stored_lines": 0})
    assert not embedq.db.exists()


@pytest.mark.parametrize(
    "options",
    [
        "--csv --lines",
        "--csv --dedup-key k",
        "--csv --type c=int",
        "--csv --type a=date",
        "--csv --type a=uuid",
        "--csv --delimiter ab",
        "--csv --encoding hex",
        "--csv --header-row 9",
        "--type a=int",
        "--encoding cp1252",
    ],
)
def test_invalid_options_store_nothing(embedq, options):
    assert embedq("put", "q", "a,b\n1,2", *options.split()).exit_code == 2
    assert not embedq.db.exists()


@pytest.mark.slow
def test_import_and_export_use_less_memory_than_the_data(embedq):
    embedq.ok("put", "warm-up", "a\nb", "--csv")
    embedq.ok("export", "warm-up", "-o", "warm-up.sqlite")
    Path("f.csv").write_text("a,b\n" + f"1,{'x' * 100_000}\n" * 400)
    tracemalloc.start()
    try:
        embedq.ok("put", "q", "--csv", "f.csv")
        for name in ("out.jsonl", "out.sqlite"):
            assert embedq.json("export", "q", "-o", name)["rows"] == 400
        assert tracemalloc.get_traced_memory()[1] < 25_000_000
    finally:
        tracemalloc.stop()
