"""The header row of CSV input: unnamed columns, replaced names and repeated headers."""

import csv
import json
from pathlib import Path

import pytest

BOM = "\N{ZERO WIDTH NO-BREAK SPACE}"
ROWS = [{"sku": "a", "qty": "3"}, {"sku": "b", "qty": "4"}]


@pytest.mark.parametrize(
    "text",
    [
        pytest.param(",sku,qty\n0,a,3\n1,b,4\n", id="pandas"),
        pytest.param('"","sku","qty"\n"1","a",3\n"2","b",4\n', id="write.csv"),
        pytest.param('"";"sku";"qty"\r\n"first";"a";3\r\n"second";"b";4\r\n', id="write.csv2"),
        pytest.param("\tsku\tqty\n0\ta\t3\n\tb\t4\n", id="tabs"),
        pytest.param('"sku" "qty"\n"1" "a" 3\n"2" "b" 4\n', id="write.table"),
        pytest.param("sku\tqty\n1\ta\t3\n2\tb\t4\n", id="write.table with tabs"),
    ],
)
def test_unnamed_first_column_is_skipped_with_one_note(load_csv, text):
    result = load_csv(text)
    assert result.rows == ROWS
    assert result.stderr.count("skipped column 1") == 1


def test_row_with_only_a_label_is_kept(load_csv):
    result = load_csv(",amount\nA-17,5\nA-18,\n", "--header-row", "1")
    assert result.rows == [{"amount": "5"}, {"amount": ""}]


def test_second_header_row_is_not_taken_for_data(load_csv):
    assert "line 3: column 1" in load_csv(",id,price\n,min,max\na,1,2\n").refusal


def test_skipped_lines_and_column_are_reported_with_json_output(load_csv):
    result = load_csv("Stock\n\n,sku,qty\n0,a,3\n", "--json")
    assert all(part in result.stderr for part in ("skipped column 1", "skipped 2 lines"))


@pytest.mark.parametrize(
    "text",
    [
        "Stock,\nsku,qty\na,3\nb,4\n",
        "Stock\n\nsku,qty\na,3\nb,4\n",
        "Stock, January\n\nsku;qty\na;3\nb;4\n",
        "Stock,,\n,,\n,sku,qty\n,a,3\n,b,4\n",
    ],
)
def test_title_is_skipped(load_csv, text):
    assert load_csv(text).rows == ROWS


def test_account_details_above_a_short_table_are_skipped(load_csv):
    details = "Account;DE02\nOwner;Ann\nFrom;01.01.2027\nBalance;1.250,00\n\n"
    rows = load_csv(f"{details}day;text;sum\n31.01.2027;Rent;-9,50\n").rows
    assert rows == [{"day": "31.01.2027", "text": "Rent", "sum": "-9,50"}]


@pytest.mark.parametrize(
    "text",
    [
        ",Guest list\nid,name\n7,Ann\n",
        "Guest list\nid,name\n7,Ann\n",
        ",amount\nA-17,5\n",
        "Account;Giro\nid;name;city\n7;Ann;Oslo\n",
    ],
)
def test_row_that_could_be_a_title_or_the_header_is_refused(load_csv, text):
    refusal = load_csv(text).refusal
    assert all(part in refusal for part in ("line 1", "title", "--header-row"))


@pytest.mark.parametrize(
    "text",
    [
        "name,,city\nAnn,x,Oslo\nBo,y,Rome\n",
        "name,city\nAnn,Oslo\nBo,Rome,x,y\nCy,Bern\n",
        "name\nAnn\nBo\nSmith,Cy,Jr\n",
        "sku,price\na,9,50\nb,3,20\n",
    ],
)
def test_wider_data_row_is_not_taken_for_the_header(load_csv, text):
    assert "line" in load_csv(text).refusal


def test_option_matches_a_column_regardless_of_case_and_spaces(load_csv):
    result = load_csv(" ID ,Due\n7,31.01.2027\n", "--type", "id=int", "--type", " due = date")
    assert result.rows == [{"ID": 7, "Due": "2027-01-31"}]


def test_columns_that_differ_only_in_case_need_their_exact_name(load_csv):
    assert "no column 'Id'" in load_csv("id,ID\n1,2\n", "--type", "Id=int").refusal
    assert load_csv("id,ID\n1,2\n", "--type", "ID=int").rows == [{"id": "1", "ID": 2}]


def test_empty_first_column_gets_no_note(load_csv):
    result = load_csv(",sku,qty\n,a,3\n,b,4\n")
    assert (result.rows, "skipped" in result.stderr) == (ROWS, False)


@pytest.mark.parametrize("text", ["sku,,qty\na,x,3\n", ",,qty\n0,x,3\n"])
def test_other_unnamed_column_is_refused(load_csv, text):
    assert "line 2: column 2" in load_csv(text).refusal


@pytest.mark.parametrize(
    ("text", "header_row", "names"),
    [
        ("Item No.,Order Qty\na,3\nb,4\n", "1", "sku,qty"),
        ("Stock\n\nItem;Qty;\na;3;\nb;4;\n", "3", "sku, qty"),
        ("2027,2027\na,3\nb,4\n", "1", "sku,qty"),
        (",Qty\na,3\nb,4\n", "1", "sku,qty"),
        (",Item,Qty\n0,a,3\n1,b,4\n", "1", ",sku,qty"),
    ],
)
def test_columns_replace_the_names_in_the_header_row(load_csv, text, header_row, names):
    assert load_csv(text, "--header-row", header_row, "--columns", names).rows == ROWS


def test_types_refer_to_the_new_names(load_csv):
    options = ("--header-row", "1", "--columns", "id", "--type", "id=int")
    assert load_csv("Order ID\n17\n", *options).rows == [{"id": 17}]


@pytest.mark.parametrize(
    ("text", "names"), [(",Item,Qty\n0,a,\n", "sku,qty"), ("Item,Qty\na,3\n", "sku,qty,note")]
)
def test_columns_must_match_the_width_of_the_header_row(load_csv, text, names):
    assert "line 1: --columns" in load_csv(text, "--header-row", "1", "--columns", names).refusal


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le"])
@pytest.mark.parametrize(
    "part",
    [
        "sku,qty\r\na,3\r\n",
        '"sku","qty"\r\n"a",3\r\n',
        '"sku, short",qty\na,3\n',
        "sku, qty\na, 3\n",
        "sku\tqty\t\na\t3\t\n",
        ",sku,qty\n0,a,3\n",
        "sku\na\n",
    ],
)
def test_repeated_header_with_a_byte_order_mark_is_refused(load_csv, part, encoding):
    joined = (BOM + part).encode(encoding) * 2
    assert "line 3: the header row is repeated" in load_csv(joined).refusal


@pytest.mark.parametrize("mark", ["", BOM])
def test_repeated_header_is_recognized_after_its_names_were_replaced(load_csv, mark):
    result = load_csv(f"{mark}Item,Qty\na,3\n" * 2, "--header-row", "1", "--columns", "sku,qty")
    assert "line 3: the header row is repeated" in result.refusal


@pytest.mark.parametrize(
    ("text", "rows"),
    [
        ("word\nword\n", [{"word": "word"}]),
        (f"a,b\n{BOM}x,y\n", [{"a": "x", "b": "y"}]),
        (f'a,b\n1,"x\n{BOM}a,b\n"\n', [{"a": "1", "b": f"x\n{BOM}a,b\n"}]),
    ],
)
def test_data_that_resembles_the_header_is_kept(load_csv, text, rows):
    assert load_csv(text).rows == rows


@pytest.fixture
def exported(embedq):
    """The rows of a CSV export with the messages "one" and "two"."""
    embedq.ok("put", "source", "one\ntwo", "--lines")
    return list(csv.reader(embedq.ok("export", "--format", "csv").splitlines()))


def save(rows):
    with Path("f.csv").open("w", newline="", encoding="utf-8") as file:
        csv.writer(file).writerows(rows)


def test_import_skips_an_unnamed_first_column(embedq, exported):
    save([index, *row] for index, row in zip(["", 0, 1], exported, strict=True))
    result = embedq("import", "f.csv", "--queue", "q")
    assert (result.exit_code, result.stderr.count("skipped column 1")) == (0, 1)
    assert embedq.bodies() == ["one", "two"]


def test_import_stops_at_a_repeated_header_with_a_byte_order_mark(embedq, exported):
    header, one, two = exported
    save([header, one, [BOM + header[0], *header[1:]], two])
    result = embedq("import", "f.csv", "--queue", "q", "--json")
    assert "line 3: the header row is repeated" in json.loads(result.stderr)["error"]["message"]
    assert embedq.bodies() == ["one"]
