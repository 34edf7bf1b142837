"""A stream claims the checkpoint that Spark will use, however its function spells it."""

import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext

import pytest

from embedq.spark.consumers.scope import Scope, activated
from embedq.spark.streams.checkpoints import start_query

ROOT = "spark.sql.streaming.checkpointLocation"


class ClaimedError(Exception):
    """Ends a stream's function before its query starts."""


@pytest.fixture(params=["classic", "connect"])
def session(request, spark):
    if request.param == "classic":
        yield spark.newSession()
        return
    from pyspark.sql.connect.session import SparkSession

    remote = SparkSession(request.getfixturevalue("connect_url"))
    yield remote
    remote.client.close()


def writer_of(session):
    return session.readStream.format("rate").load().writeStream.format("noop")


def claim_of(session, start):
    def claim(digest):
        raise ClaimedError(digest)

    with pytest.raises(ClaimedError) as caught, activated(Scope(session, nullcontext), session):
        start_query(lambda each: start(writer_of(each)), session, claim)
    return str(caught.value)


def test_each_spelling_of_a_checkpoint_has_the_same_claim(spark, session, tmp_path):
    folder = tmp_path / "a b%20c"
    folder.mkdir()
    (tmp_path / "link").symlink_to(folder)
    path = folder / "totals"
    relative = os.path.relpath(path, spark._jvm.System.getProperty("user.dir"))
    session.conf.set(ROOT, f"file:{folder}/")

    def at(location):
        return lambda writer: writer.option("checkpointLocation", location).start()

    def in_thread(writer):
        with ThreadPoolExecutor(1) as pool:
            return pool.submit(at(str(path)), writer).result()

    spellings = {
        "thread": in_thread,
        "relative": at(relative),
        "slash": at(f"{path}/"),
        "slashes": at(f"{folder}//./totals"),
        "parent": at(f"{tmp_path}/link/other/../totals"),
        "link": at(f"{tmp_path}/link/totals"),
        "short URL": at(f"file:{path}"),
        "URL": at(f"file://{path}"),
        "keyword": lambda writer: writer.start(CHECKPOINTLOCATION=path),
        "replaced": lambda writer: writer.option("checkpointLocation", "x").start(
            checkpointLocation=str(path)
        ),
        "table": lambda writer: writer.toTable("totals", checkpointLocation=str(path)),
        "name": lambda writer: writer.queryName("totals").start(),
        "name option": lambda writer: writer.option("queryName", "totals").start(),
        "name keyword": lambda writer: writer.queryName("x").toTable("x", queryName="totals"),
        "name argument": lambda writer: writer.start(None, None, None, None, "totals"),
        "absolute name": lambda writer: writer.queryName(str(path)).start(),
        "unused name": lambda writer: at(str(path))(writer.queryName("x")),
    }
    expected = claim_of(session, at(str(path)))
    assert [
        name for name, start in spellings.items() if claim_of(session, start) != expected
    ] == []
    others = (f"{path}2", f"{path}#2", f"{path}?2", f"file:{path}#3", f"{tmp_path}/a b c/totals")
    assert len({expected, *(claim_of(session, at(each)) for each in others)}) == 1 + len(others)
