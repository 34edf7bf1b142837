"""Read the Parquet tables that a report has written."""

from __future__ import annotations


def read(reported, name):
    from pyarrow import parquet

    path = next(one for one in reported.tables if one.name == f"{name}.parquet")
    return parquet.read_table(path).to_pylist()
