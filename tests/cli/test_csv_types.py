"""Typed CSV columns: decimal separators, text and dates."""

import csv
import io
import json
import sys
from decimal import Decimal
from itertools import islice

import pytest
from hypothesis import example, given, strategies as st

from embedq.cli.csv_input import CsvReader
from embedq.cli.line_input import Input
from embedq.errors import InvalidPayload

NUMBERS = ("--type", "qty=int", "--type", "price=float")


def reader_of(text, **options):
    return CsvReader(Input(io.BytesIO(text.encode()), "f"), **options)


@pytest.mark.parametrize(
    "rows",
    [
        '3,"9,50"\n1,1\n2.000,1\n',
        '2.000,1\n1,1\n3,"9,50"\n',
        '3,"1.234,5"\n1,1\n3,1.200\n',
        "1.234.567,1\n1,1\n2.000,1\n",
        '3,"9,50"\n1,1.5\n3,1.200\n',
    ],
)
def test_ambiguous_number_is_refused_in_a_file_with_a_decimal_comma(load_csv, rows):
    refusal = load_csv(f"qty,price\n{rows}", *NUMBERS).refusal
    assert all(part in refusal for part in ("line 2", "line 4", "--decimal"))


def test_decimal_point_in_the_same_column_resolves_an_ambiguous_number(load_csv):
    text = 'lat,price\n48.137,"9,50"\n52.52,"3,20"\n'
    result = load_csv(text, "--type", "lat=float", "--type", "price=float")
    assert result.rows == [{"lat": 48.137, "price": 9.5}, {"lat": 52.52, "price": 3.2}]


def test_decimal_option_resolves_the_conflict(load_csv):
    result = load_csv('qty,price\n3,"9,50"\n2.000,1.200\n', *NUMBERS, "--decimal", ",")
    assert result.rows == [{"qty": 3, "price": 9.5}, {"qty": 2000, "price": 1200.0}]
    assert "warning" not in result.stderr


@pytest.mark.parametrize("text", ["price\n25.000\n1.500\n", "sku,price\na,25.000\nb,1.500\n"])
def test_number_that_stays_ambiguous_has_a_decimal_point_and_one_warning(load_csv, text):
    result = load_csv(text, "--type", "price=float")
    assert [row["price"] for row in result.rows] == [25.0, 1.5]
    (warning,) = (line for line in result.stderr.splitlines() if line.startswith("warning"))
    assert all(part in warning for part in ("line 2", "'25.000'", "--decimal"))


@pytest.mark.parametrize(
    ("other", "options"),
    [("1.5", ()), ("0.125", ()), ('"1,234,567"', ()), ("1", ("--decimal", "."))],
)
def test_known_decimal_point_gives_no_warning(load_csv, other, options):
    result = load_csv(f"price\n25.000\n{other}\n", "--type", "price=float", *options)
    assert (result.rows[0], "warning" in result.stderr) == ({"price": 25.0}, False)


def test_unambiguous_numbers_with_both_separators_are_read_with_a_warning(load_csv):
    types = ("--type", "price=float", "--type", "latitude=float")
    result = load_csv("price;latitude\n9,50;\n1;52.5163\n", *types)
    assert result.rows == [{"price": 9.5, "latitude": None}, {"price": 1, "latitude": 52.5163}]
    assert all(part in result.stderr for part in ("warning", "line 2", "line 3", "--decimal"))


def test_text_columns_do_not_decide_the_decimal_separator(load_csv):
    result = load_csv('size,price\n"9,50",1.250\n1,1.5\n', "--type", "price=float")
    assert (result.rows[0]["price"], "warning" in result.stderr) == (1.25, False)


@pytest.mark.parametrize(
    ("rows", "is_number"),
    [("9,50\n1,5\n", True), ("1\n2\n9,50\n", True), ("a,b\n1,x\n", False), ("1\n2\n3,x\n", False)],
)
def test_error_for_one_column_names_the_decimal_option_only_for_numbers(load_csv, rows, is_number):
    assert ("--decimal" in load_csv(f"price\n{rows}").refusal) == is_number


#: The decimal and thousands separators of German, English and French.
LOCALES = [(",", "."), (".", ","), *((",", space) for space in " \u00a0\u202f")]
#: Many small values, because only those below a million can be ambiguous.
DIGITS = st.integers(-2000, 30_000) | st.integers(-(10**12), 10**12)


@st.composite
def tables(draw):
    """Return rows of numbers. Each column has a fixed number of decimal places."""
    places = draw(st.lists(st.integers(0, 4), min_size=1, max_size=3))
    row = st.tuples(*(DIGITS.map(lambda n, p=p: Decimal(n).scaleb(-p)) for p in places))
    return draw(st.lists(row, min_size=1, max_size=5))


@pytest.mark.slow
@given(
    table=tables(),
    locale=st.sampled_from(LOCALES),
    delimiter=st.sampled_from(",;\t"),
    grouped=st.booleans(),
    whole_type=st.sampled_from(["int", "float"]),
)
@example([(Decimal(2000), Decimal("9.50"))], LOCALES[0], ",", True, "int")
@example([(Decimal(2000), Decimal(3))], LOCALES[0], ",", True, "int")
@example([(Decimal(3),), (Decimal(4),), (Decimal("9.5"),)], LOCALES[0], ";", True, "float")
def test_number_is_exact_or_a_message_names_the_decimal_option(
    table, locale, delimiter, grouped, whole_type
):
    decimal, thousands = locale
    separators = str.maketrans({".": decimal, ",": thousands if grouped else ""})
    names = "abc"[: len(table[0])]
    text = io.StringIO()
    writer = csv.writer(text, delimiter=delimiter)
    writer.writerow(names)
    writer.writerows([f"{value:,f}".translate(separators) for value in row] for row in table)
    types = [
        f"{name}={'float' if value.as_tuple().exponent else whole_type}"
        for name, value in zip(names, table[0], strict=True)
    ]
    expected = [dict(zip(names, map(float, row), strict=True)) for row in table]

    def read(**options):
        reader = reader_of(text.getvalue(), types=types, **options)
        return [json.loads(body) for _, body in reader.messages()], reader.notes()

    try:
        rows, messages = read()
    except InvalidPayload as error:
        rows, messages = None, [error.hint]
    assert rows == expected or any("--decimal" in each for each in messages)
    assert read(decimal=decimal, delimiter=delimiter) == (expected, [])


@pytest.mark.parametrize(("kind", "empty"), [("text-or-null", None), ("text", "")])
def test_text_is_unchanged_and_an_empty_cell_is_null_on_request(load_csv, kind, empty):
    result = load_csv("code,note\n 007 ,\n,x\n ,x\n", "--type", f"code={kind}")
    assert [row["code"] for row in result.rows] == [" 007 ", empty, " "]
    assert result.rows[0]["note"] == ""


@pytest.mark.parametrize(
    ("cell", "date_format"),
    [
        (" 2027-03-01 ", None),
        ("20270301", None),
        ("01.03.2027", "%d.%m.%Y"),
        ("1.3.27", "%d.%m.%y"),
        ("3/1/2027", "%m/%d/%Y"),
        ("01032027", "%d%m%Y"),
        ("1 Mar 2027", "%d %b %Y"),
        ("2027-03-01 00:00:00", "%Y-%m-%d %H:%M:%S"),
    ],
)
def test_date_is_stored_in_iso_form_and_an_empty_cell_is_null(load_csv, cell, date_format):
    options = ("--date-format", date_format) if date_format else ()
    result = load_csv(f"id,due\na,{cell}\nb,\n", "--type", "due=date", *options)
    assert [row["due"] for row in result.rows] == ["2027-03-01", None]


@pytest.mark.parametrize(
    ("cell", "date_format"),
    [
        ("01/03/2027", None),
        ("31.03.2027", None),
        ("01032027", None),
        ("2027-02-30", None),
        ("2027-W09", None),
        ("2027-03-01T08:00", None),
        ("03/31/2027", "%d/%m/%Y"),
        ("01.03.27", "%d.%m.%Y"),
        ("2027-03-01", "%d.%m.%Y"),
        ("1112027", "%d%m%Y"),
        ("01.03.2027 08:00", "%d.%m.%Y %H:%M"),
    ],
)
def test_date_is_never_guessed_or_truncated(load_csv, cell, date_format):
    options = ("--date-format", date_format) if date_format else ()
    refusal = load_csv(f"id,due\na,\nb,{cell}\n", "--type", "due=date", *options).refusal
    assert all(part in refusal for part in ("line 3", "'due'", "--date-format"))


@pytest.mark.parametrize(
    "date_format", ["", "DD.MM.YYYY", "%d.%m", "%d.%M.%Y", "%x", "%d.%m.%Y %Q", "%d.%m.%Y %d"]
)
def test_invalid_date_format_is_refused(load_csv, date_format):
    result = load_csv("id,due\na,\n", "--type", "due=date", "--date-format", date_format)
    assert "--date-format must" in result.refusal


def test_date_format_requires_a_date_column(load_csv):
    assert "requires --type" in load_csv("due\n1.3.2027\n", "--date-format", "%d.%m.%Y").refusal


@pytest.mark.slow
def test_memory_does_not_grow_with_the_number_of_rows():
    rows = "".join(f"{n},{n % 999 + 1}.000,{n}.5,2027-03-01\n" for n in range(200_000))
    reader = reader_of(f",qty,price,due\n{rows}", types=["qty=int", "price=float", "due=date"])
    messages = reader.messages()
    blocks = []
    while sum(1 for _ in islice(messages, 20_000)):
        blocks.append(sys.getallocatedblocks())
    assert len(blocks) == 10
    assert max(blocks) - blocks[0] < 10_000
