"""A generated table is read exactly, or refused with the option that reads it exactly."""

import csv
import io
import json
from datetime import date
from decimal import Decimal

import pytest
from hypothesis import example, given, strategies as st

from embedq.cli.csv_input import CsvReader
from embedq.cli.line_input import Input
from embedq.errors import InvalidPayload

pytestmark = pytest.mark.slow

DELIMITERS = st.sampled_from(",;\t")
#: The decimal and thousands separators of German, English, Swiss and French.
LOCALES = [(",", "."), (".", ","), (".", "'"), *((",", space) for space in " \u00a0\u202f")]
#: Many small values, because only those below a million can be ambiguous.
DIGITS = st.integers(-2000, 30_000) | st.integers(-(10**12), 10**12)
DATE_FORMATS = ["%Y-%m-%d", "%d.%m.%Y", "%d/%m/%Y", "%m/%d/%Y", "%d-%b-%Y", "%B %d, %Y"]
TITLES = st.sampled_from([[], ["Report"], ["", "Report"], ["Day", "7"]])
WORDS = st.sampled_from(["Ann", "Oslo", "tea pot", "17", "9.5", "2027-01-31"])


def read(rows, separator, quoting=csv.QUOTE_MINIMAL, **options):
    """Write the rows as CSV, and return the messages or the refusal."""
    text = io.StringIO()
    csv.writer(text, delimiter=separator, quoting=quoting).writerows(rows)
    try:
        reader = CsvReader(Input(io.BytesIO(text.getvalue().encode()), "f"), **options)
        return [json.loads(body) for _, body in reader.messages()]
    except InvalidPayload as error:
        return str(error)


@st.composite
def number_tables(draw):
    """Return rows of numbers. Each column has a fixed number of decimal places."""
    places = draw(st.lists(st.integers(0, 4), min_size=1, max_size=3))
    row = st.tuples(*(DIGITS.map(lambda n, p=p: Decimal(n).scaleb(-p)) for p in places))
    return draw(st.lists(row, min_size=1, max_size=5))


@given(
    table=number_tables(),
    locale=st.sampled_from(LOCALES),
    delimiter=DELIMITERS,
    grouped=st.booleans(),
    whole_type=st.sampled_from(["int", "float"]),
)
@example([(Decimal(2000), Decimal("9.50"))], LOCALES[0], ",", True, "int")
@example([(Decimal(2000), Decimal(3))], LOCALES[0], ",", True, "int")
@example([(Decimal(3),), (Decimal(4),), (Decimal("9.5"),)], LOCALES[0], ";", True, "float")
def test_numbers(table, locale, delimiter, grouped, whole_type):
    decimal, thousands = locale
    separators = str.maketrans({".": decimal, ",": thousands if grouped else ""})
    names = "abc"[: len(table[0])]
    rows = [names, *([f"{value:,f}".translate(separators) for value in row] for row in table)]
    places = [-value.as_tuple().exponent for value in table[0]]
    types = [f"{n}={'float' if p else whole_type}" for n, p in zip(names, places, strict=True)]
    expected = [dict(zip(names, map(float, row), strict=True)) for row in table]
    result = read(rows, delimiter, types=types)
    if len(names) > 1 and set(places) - {0, 3}:  # such a column shows the decimal separator
        assert result == expected
    assert result == expected or "--decimal" in result
    assert read(rows, delimiter, types=types, decimal=decimal, delimiter=delimiter) == expected


@given(
    days=st.lists(st.dates(date(1900, 1, 1), date(2100, 1, 1)), min_size=1, max_size=4),
    date_format=st.sampled_from(DATE_FORMATS),
    midnight=st.sampled_from(["", " 00:00:00", "T00:00"]),
    delimiter=DELIMITERS,
)
@example([date(2027, 2, 1), date(2027, 1, 31)], "%m/%d/%Y", "", ",")
@example([date(2027, 2, 2)], "%d/%m/%Y", "", ",")
def test_dates(days, date_format, midnight, delimiter):
    rows = [["id", "due"], *(["a", day.strftime(date_format) + midnight] for day in days)]
    expected = [{"id": "a", "due": day.isoformat()} for day in days]
    is_ambiguous = (
        date_format.startswith(("%d.", "%d/", "%m/"))
        and all(day.day <= 12 for day in days)
        and any(day.day != day.month for day in days)
    )
    result = read(rows, delimiter, types=["due=date"])
    assert "--date-format" in result if is_ambiguous else result == expected
    named = date_format + midnight.replace("00:00", "%H:%M", 1)
    assert read(rows, delimiter, types=["due=date"], date_format=named) == expected


@given(
    data=st.data(),
    width=st.integers(2, 6),
    titles=st.lists(TITLES, max_size=3, unique_by=tuple),
    padded=st.booleans(),
    labels=st.sampled_from([None, "pandas", "R"]),
    delimiter=DELIMITERS,
)
def test_header_row(data, width, titles, padded, labels, delimiter):
    names = list("abcdef"[:width])
    row = st.tuples(WORDS, *[WORDS | st.just("")] * (width - 2), WORDS)
    table = data.draw(st.lists(row, min_size=2, max_size=4))
    expected = [dict(zip(names, each, strict=True)) for each in table]
    if labels:
        table = [[str(index), *each] for index, each in enumerate(table)]
    total = len(table[0])
    # A title that fills the table's width cannot be told from a header row.
    titles = [each for each in titles if len(each) < total]
    above = [each + [""] * (total - len(each)) if padded else each for each in titles]
    rows = [*above, ["", *names] if labels == "pandas" else names, *table]
    quoting = csv.QUOTE_ALL if labels == "R" else csv.QUOTE_MINIMAL
    result = read(rows, delimiter, quoting)
    has_numbers = all(each[-1][0].isdigit() for each in table)
    is_clear = has_numbers and total > 3 and ["Day", "7"] not in titles and labels != "R"
    if is_clear or not any(titles):
        assert result == expected
    assert result == expected or "--header-row" in result
    assert read(rows, delimiter, quoting, header_row=len(above) + 1) == expected
