"""The rows of a CSV file that are not data: titles, a preamble and totals."""

import pytest


@pytest.mark.parametrize(
    "text",
    [
        pytest.param("name,,city\n\nAnn,x,Oslo\nBo,y,Rome\n", id="unnamed column, empty row"),
        pytest.param("name,,city\r\r\nAnn,x,Oslo\r\r\nBo,y,Rome\r\r\n", id="doubled CR"),
        pytest.param("name,,,city\nAnn,x,u,Oslo\nBo,y,v,Rome\n", id="two unnamed columns"),
        pytest.param("name,,,qty\nAnn,x,u,NA\nBo,y,v,3\n", id="missing number"),
        pytest.param("name,\nAnn,\nBo,vip\nCy,\nDi,\n", id="note beside a list"),
        pytest.param("name\nAnn\nBo\n\nSmith, Cy\n", id="comma in the last row"),
        pytest.param("address\nMain St, Oslo, Norway\nVia Roma, Rome, Italy\n", id="addresses"),
        pytest.param("name,tags\nAnn,red,green,blue\nBo,red,pink,grey\n", id="unquoted lists"),
        pytest.param("name,city\nAnn,Oslo\n\nBo,Rome,vip\nCy,Bern,new\n", id="wider rows"),
        pytest.param("name,note,,,\nAnn,hi,,,\nBo,no,x,y,z\nCy,5,,,\n", id="stray cells"),
        pytest.param("sku;qty\na;3;x\nb;4;y\n", id="unnamed last column"),
    ],
)
def test_data_row_does_not_become_the_header_row(load_csv, text):
    assert "--header-row" in load_csv(text).refusal


@pytest.mark.parametrize(
    "text",
    [
        "Owner;Ann\n\ncity;qty\nRome;3\n",
        "Owner;Ann\nBank;Giro\n\ncity;qty\nRome;3\n",
        "Owner;Ann;Giro\n\nname;city;qty\nBo;Rome;3\n",
    ],
)
def test_preamble_as_wide_as_the_table_is_refused(load_csv, text):
    line = text.count("\n") - 1
    assert f"line 1 or line {line}" in load_csv(text).refusal
    assert [row["city"] for row in load_csv(text, "--header-row", str(line)).rows] == ["Rome"]


@pytest.mark.parametrize(
    ("text", "names"),
    [
        ("name,qty\n\nAnn,3\n\nBo,4\nCy,5\n", ["Ann", "Bo", "Cy"]),
        ("name,city\r\r\nAnn,Oslo\r\r\nBo,Rome\r\r\n", ["Ann", "Bo"]),
        ("name,city,note\n\nAnn,Oslo,vip\nBo,Rome,new\n", ["Ann", "Bo"]),
        ("name\nAnn\nBo\nCy;Di\n", ["Ann", "Bo", "Cy;Di"]),
        ("name,city\nAnn,Oslo\n\nBo,Rome\nCy,Bern\n", ["Ann", "Bo", "Cy"]),
        ("name,city\n\nAnn,Oslo\nBo,Rome\n", ["Ann", "Bo"]),
        ("Guests\nname,city,note\nAnn,Oslo,vip\n", ["Ann"]),
        (",Guests,\nname,city,note\nAnn,Oslo,vip\n", ["Ann"]),
        ("Guests\nname, city, qty\nAnn, Oslo, 3\n", ["Ann"]),
        ("Guests\n\nname,city\nAnn,Oslo\n", ["Ann"]),
        ("Account,17\nCurrency,GBP\n\nname,debit,credit\nAnn,£9.50,\nBo,,£20\n", ["Ann", "Bo"]),
        ("Sales\nIn USD\nFees\nTaxes\nname,type,total\nAnn,order,9.50\n", ["Ann"]),
        ("name,tags\nAnn,a|b|c,\nBo,d|e|7,\n", ["Ann", "Bo"]),
        ("name;note;\nAnn;red, green, blue\nBo;a, b, c\n", ["Ann", "Bo"]),
    ],
)
def test_every_row_of_the_table_is_read(load_csv, text, names):
    assert [row["name"] for row in load_csv(text).rows] == names


def test_columns_can_name_a_column_that_the_header_row_lacks(load_csv):
    result = load_csv("Item;Qty\na;3;x\n", "--header-row", "1", "--columns", "sku,qty,note")
    assert result.rows == [{"sku": "a", "qty": "3", "note": "x"}]


@pytest.mark.parametrize("row", ["Total,,7", "TOTAL:,,-$7.50", ",Grand total,7", "Sum,2,7\n,,"])
def test_row_of_totals_is_refused(load_csv, row):
    refusal = load_csv(f"name,city,qty\nAnn,Oslo,3\nBo,Rome,4\n{row}\n").refusal
    assert "line 4: the last row appears to have totals" in refusal


@pytest.mark.parametrize(
    "rows",
    ["Total,,7\nBo,Rome,4", "Bo,Rome,4\nTotal,Paris 16,7", "Bo,Rome,4\nTotal,,", "Total,,7"],
)
def test_other_row_named_total_is_data(load_csv, rows):
    assert "Total" in [row["name"] for row in load_csv(f"name,city,qty\n{rows}\n").rows]
