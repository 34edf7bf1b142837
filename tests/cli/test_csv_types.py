"""Typed CSV columns: decimal separators, text and dates."""

import io
import sys

import pytest

from embedq.cli.csv_input import CsvReader
from embedq.cli.line_input import Input

NUMBERS = ("--type", "qty=int", "--type", "price=float")


def reader_of(text, **options):
    return CsvReader(Input(io.BytesIO(text.encode()), "f"), **options)


@pytest.mark.parametrize(
    ("rows", "values"),
    [
        ('3,"9,50"\n2.000,1.200\n', [(3, 9.5), (2000, 1200)]),
        ('2.000,1.200\n1,1\n3,"9,50"\n', [(2000, 1200), (1, 1), (3, 9.5)]),
        ("1,1.250\n2,9.99\n3,1\n", [(1, 1.25), (2, 9.99), (3, 1)]),
        ("1,25.000\n2,0.125\n", [(1, 25), (2, 0.125)]),
        ('"1,234,567",25.000\n', [(1234567, 25)]),
    ],
)
def test_any_numeric_cell_decides_the_format_of_all(load_csv, rows, values):
    result = load_csv(f"qty,price\n{rows}", *NUMBERS)
    assert [(row["qty"], row["price"]) for row in result.rows] == values
    assert "warning" not in result.stderr


@pytest.mark.parametrize(("decimal", "price"), [(".", 25), (",", 25_000)])
def test_number_that_stays_ambiguous_needs_the_decimal_option(load_csv, decimal, price):
    text = 'size,qty,price\n"9,50",1,1\n1,2,25.000\n1,3,1.500\n'
    refusal = load_csv(text, *NUMBERS).refusal
    assert all(part in refusal for part in ("line 3", "'25.000'", "'price'", "--decimal"))
    assert load_csv(text, *NUMBERS, "--decimal", decimal).rows[1]["price"] == price


def test_numbers_with_both_separators_are_refused(load_csv):
    types = ("--type", "price=float", "--type", "latitude=float")
    refusal = load_csv("price;latitude\n9,50;\n1;52.5163\n", *types).refusal
    assert all(part in refusal for part in ("line 2", "line 3", "--decimal"))


@pytest.mark.parametrize(
    ("rows", "is_number"),
    [("9,50\n1,5\n", True), ("1\n2\n9,50\n", True), ("a,b\n1,x\n", False), ("1\n2\n3,x\n", False)],
)
def test_error_for_one_column_names_the_decimal_option_only_for_numbers(load_csv, rows, is_number):
    assert ("--decimal" in load_csv(f"price\n{rows}").refusal) == is_number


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
        ("2027/3/1", None),
        ("01-Mar-2027", None),
        ('"March 1, 2027"', None),
        ("2027-03-01 00:00:00", None),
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
        ("31.03.27", None),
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


def test_each_date_column_needs_its_own_evidence(load_csv):
    types = ("--type", "start=date", "--type", "end=date")
    assert "column 'end'" in load_csv("start,end\n31/01/2027,01/02/2027\n", *types).refusal


def test_date_format_requires_a_date_column(load_csv):
    assert "requires --type" in load_csv("due\n1.3.2027\n", "--date-format", "%d.%m.%Y").refusal


@pytest.mark.slow
def test_rows_that_wait_for_the_last_one_are_not_kept_in_memory():
    rows = "".join(f"{n},{n % 999 + 1}.000\n" for n in range(50_000))
    messages = reader_of(f"id,price\n{rows}0,9.5\n", types=["price=float"]).messages()
    before = sys.getallocatedblocks()
    assert next(messages) == (2, b'{"id":"0","price":1.0}')
    assert sys.getallocatedblocks() - before < 10_000
    assert sum(1 for _ in messages) == 50_000
