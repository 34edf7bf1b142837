"""The classification of SQL statements, without PySpark."""

from types import SimpleNamespace

import pytest

from embedq.spark.consumers.commands import (
    Command,
    Effect,
    classify_connect,
    classify_jvm,
    classify_sql,
)
from embedq.spark.consumers.sql_text import parse_name, quote_name
from embedq.spark.consumers.writes import Mode, Write

STATEMENTS = {
    None: [
        "SELECT 'DROP TABLE t', replace('a', 'b') AS `delete` FROM t",
        "WITH n AS (SELECT 'it\\'s', `insert into` FROM t) SELECT \"INSERT OVERWRITE t\" FROM n",
        "WITH n AS (SELECT update, delete FROM t) SELECT * FROM n",
        "EXPLAIN INSERT OVERWRITE t SELECT 1",
        "EXECUTE IMMEDIATE 'SELECT ?' USING 1",
        "BEGIN SELECT 1; END",
        "CREATE OR REPLACE VIEW v AS SELECT 1",
        "DROP VIEW v",
        "UNCACHE TABLE t",
        "SET a=b",
        "ALTER TABLE t ADD PARTITION (p=1)",
        "ALTER TABLE t SET LOCATION 'new'",
    ],
    Effect.NONE: [
        "CREATE TABLE t USING parquet LOCATION 'new'",
        "CREATE TABLE t (a int, b int GENERATED ALWAYS AS (a + 1)) STORED AS parquet",
    ],
    Effect.APPEND: [
        "INSERT INTO t SELECT replace(a, 'b') FROM u",
        "WITH n AS (SELECT 1)INSERT INTO t TABLE n",
        "CREATE TABLE t AS SELECT 1",
        "CREATE TABLE t AS ${query}",
        "CREATE TABLE t USING parquet AS(VALUES (1))",
        "LOAD DATA INPATH 'a' INTO TABLE t",
    ],
    Effect.REPLACE: [
        "INSERT OVERWRITE DIRECTORY 'a' USING csv SELECT 1",
        "WITH n AS (SELECT r'\\', '--', '/*') INSERT OVERWRITE t SELECT '' FROM n",
        "FROM u INSERT INTO s SELECT 1 INSERT OVERWRITE t SELECT 2",
        "INSERT INTO t REPLACE WHERE p=1 SELECT 1",
        "MERGE WITH SCHEMA EVOLUTION INTO t USING u ON true WHEN MATCHED THEN DELETE",
        "WITH n AS (SELECT 1) DELETE FROM t",
        "INSERT ${mode} t SELECT 1",
        "UPDATE t SET a=1",
        "TRUNCATE TABLE t",
        "CREATE OR REPLACE TABLE t (a int)",
        "ALTER TABLE t DROP IF EXISTS PARTITION (p=1)",
        "ALTER TABLE t DROP COLUMN a",
        "LOAD DATA INPATH 'a' OVERWRITE INTO TABLE t",
        "EXECUTE IMMEDIATE '\\nTRUNCATE TABLE t'",
        "EXECUTE IMMEDIATE 'TRUN' || 'CATE TABLE t'",
        "EXECUTE IMMEDIATE statement",
        "BEGIN SELECT 1; DROP TABLE t; END",
        "CALL system.rollback_to_snapshot('t', 1)",
    ],
    Effect.RENAME_TABLE: ["ALTER TABLE a RENAME TO b"],
    Effect.DROP_TABLE: ["DROP TABLE IF EXISTS t PURGE"],
    Effect.DROP_DATABASE: ["DROP SCHEMA s CASCADE"],
    Effect.USE: ["USE s", "SET CATALOG c"],
}


@pytest.mark.parametrize("space", [" ", "\r\n\t", " -- a comment\n", "/* a /* b */ SELECT */"])
def test_effect_does_not_depend_on_comments_or_case(space):
    for effect, statements in STATEMENTS.items():
        for statement in statements:
            text = f" {statement} ;".replace(" ", space)
            for command in map(classify_sql, [text, text.lower()]):
                assert (command and command.effect) == effect, text


@pytest.mark.parametrize(
    ("text", "arguments", "name"),
    [
        ("IF EXISTS derby.APP.`a ``b.c`;", {}, ("derby", "APP", "a `b.c")),
        ("IDENTIFIER('s.t')", {}, ("s", "t")),
        ("IDENTIFIER(:name)", {"args": {"name": "s.t"}}, ("s", "t")),
        ("IDENTIFIER(?)", {"args": ["t"]}, ("t",)),
        ("IDENTIFIER({source})", {"source": "t"}, ("t",)),
        ("IDENTIFIER('a' || 'b')", {}, ()),
        ("s.IDENTIFIER('t')", {}, ()),
        ("IF EXISTS ${name}", {}, ()),
        ("s.${name}", {}, ()),
        ("t_${day}", {}, ()),
        ("`t_${day}`", {}, ()),
        ("t_{number}", {"number": 1}, ()),
    ],
)
def test_name_is_exact_or_unknown(text, arguments, name):
    assert classify_sql(f"DROP TABLE {text}", **arguments).removes == name
    assert parse_name(quote_name(name)) == name


T = (("t",),)


@pytest.mark.parametrize(
    ("text", "write"),
    [
        ("WITH n AS (SELECT 1) INSERT INTO TABLE t TABLE n", Write(Mode.APPEND, T)),
        ("INSERT OVERWRITE t SELECT 'INSERT INTO u'", Write(Mode.OVERWRITE, T)),
        ("INSERT OVERWRITE TABLE t PARTITION (p=1) SELECT 1", Write(Mode.MODIFY, T)),
        ("INSERT INTO t REPLACE WHERE p=1 SELECT 1", Write(Mode.MODIFY, T)),
        ("MERGE INTO t USING u ON true WHEN NOT MATCHED THEN INSERT *", Write(Mode.MODIFY, T)),
        ("CREATE TABLE t USING JDBC AS SELECT 1", Write(Mode.APPEND, T, format="jdbc")),
        ("INSERT OVERWRITE DIRECTORY '/a' USING csv SELECT 1", Write(path="/a")),
        ("FROM u INSERT INTO t SELECT 1 INSERT OVERWRITE t SELECT 2", Write(tables=T * 2)),
        ("FROM u INSERT INTO t SELECT 1 INSERT INTO ${name} SELECT 2", Write(tables=T)),
        ("BEGIN DROP TABLE u; INSERT INTO t SELECT 1; END", Write(tables=T)),
        ("INSERT ${mode} t SELECT 1", Write()),
        ("CALL system.compact('t')", Write()),
    ],
)
def test_write_has_a_mode_only_if_all_its_targets_are_known(text, write):
    assert classify_sql(text).describe(()) == write


def test_renamed_table_stays_in_its_database():
    command = classify_sql("ALTER TABLE s.a RENAME TO b")
    assert command == Command(Effect.RENAME_TABLE, creates=("s", "b"), removes=("s", "a"))


def test_connect_of_spark_3_5_has_the_statement_in_another_field():
    body = SimpleNamespace(sql="TRUNCATE TABLE t")
    message = SimpleNamespace(WhichOneof=lambda _: "sql_command", sql_command=body)
    assert classify_connect(None, message, "command_type") == Command(Effect.REPLACE)


def test_other_commands_of_py4j_have_no_class():
    for command in ("m\nd\no1\ne\n", "c\no1\nschema\ne\n", "c\nz:a.B\nreplace\ne\n"):
        assert classify_jvm(None, command) is None
