"""Report aggregation, compared with the same statistics computed in Python."""

from __future__ import annotations

import random
from datetime import UTC, datetime, timedelta

import pytest

from embedq.broker.host import open_engine
from embedq.errors import InvalidOption
from embedq.message import ErrorInfo
from embedq.policy import QueuePolicy
from tests.spark.report_tables import read

START = datetime(2026, 3, 1, 8, tzinfo=UTC)
OUTCOMES = ("acked", "failed", "timed_out", "crashed", "dead")
FRAME = 'File "/srv/app.py", line {n}, in {name}\n'


def history(rows=600, queues=15):
    """Three hours of history, including rows without a put time and rows of attempt 0."""
    rng = random.Random(7)
    found = []
    for n in range(rows):
        started = START + timedelta(seconds=rng.randrange(3 * 3600))
        outcome = rng.choices(OUTCOMES, (80, 8, 2, 3, 7))[0]
        attempt = 0 if n % 97 == 5 else rng.choices((1, 2, 3, 12), (8, 2, 1, 0.2))[0]
        kind = None if outcome == "acked" else rng.choice(("ValueError", "KeyError", None))
        found.append(
            {
                "queue": f"q{int(rng.paretovariate(1)) % queues}",
                "id": f"{n:032x}",
                "group": rng.choice(("default", "audit")),
                "attempt": attempt,
                "worker": rng.choice(("a 1", "b 2", None)),
                "started_at": started,
                "ended_at": started + timedelta(milliseconds=rng.randrange(1, 5000)),
                "outcome": outcome,
                "put_at": None if n % 9 == 0 else started - timedelta(milliseconds=n * 37 % 9000),
                "error_type": kind,
                "error_message": kind and f"order {n}",
                "error_traceback": kind and FRAME.format(n=n, name=kind.lower()),
            }
        )
    return found


def write(folder, rows):
    import pyarrow as pa
    from pyarrow import parquet

    batch = folder / "history" / "batch=00000001"
    batch.mkdir(parents=True)
    table = pa.Table.from_pylist(rows)
    parquet.write_table(
        table.set_column(3, "attempt", table["attempt"].cast(pa.int32())), batch / "x.parquet"
    )


def percentile(values, share):
    """Return the nearest-rank percentile."""
    ordered = sorted(values)
    return ordered[max(0, -(-int(share * 100) * len(ordered) // 100) - 1)]


def seconds(values):
    return [value.total_seconds() for value in values]


def check(line, rows):
    """Compare a table row with statistics computed from the deliveries."""
    tried = [row for row in rows if row["attempt"] > 0]
    first = [row for row in rows if row["attempt"] == 1]
    assert line["deliveries"] == len(tried)
    assert line["messages"] == len(first)
    for outcome in OUTCOMES:
        assert line[outcome] == sum(row["outcome"] == outcome for row in rows)
    assert line["acked_at_once"] == sum(row["outcome"] == "acked" for row in first)
    waits = seconds(row["started_at"] - row["put_at"] for row in first if row["put_at"])
    runs = seconds(row["ended_at"] - row["started_at"] for row in tried)
    assert line["waits"] == len(waits)
    for name, values in (("wait", waits), ("run", runs)):
        if not values:
            assert line[f"{name}_p50_s"] is None
            continue
        for p in (50, 90, 99):
            assert line[f"{name}_p{p}_s"] == pytest.approx(percentile(values, p / 100)), (name, p)
        assert line[f"{name}_longest_s"] == pytest.approx(max(values))
        assert line[f"{name}_total_s"] == pytest.approx(sum(values))


def test_archive_statistics_match_python(spark, tmp_path):
    from embedq.spark.pipelines import report

    rows = history()
    failure = next(row for row in rows if (row["outcome"], row["attempt"]) == ("failed", 1))
    rows += [failure | {"id": f"spike-{n}"} for n in range(30)]
    write(tmp_path / "archive", rows)
    steps: list[str] = []
    reported = report(spark, tmp_path / "archive", tmp_path / "report", progress=steps.append)
    tried = [row for row in rows if row["attempt"] > 0]
    assert reported.deliveries == len(tried)
    assert len(steps) > 3
    assert len(reported.plots) == 5
    assert "The archive has no dead letters" in reported.page.read_text()
    assert f"Failure spike in queue <b>{failure['queue']}</b>" in reported.page.read_text()
    assert "wait time includes any requested delay" in reported.page.read_text()

    queues = read(reported, "queues")
    assert len(queues) == len({row["queue"] for row in rows})
    for line in queues:
        check(line, [row for row in rows if row["queue"] == line["queue"]])
        elapsed = seconds(
            row["ended_at"] - row["put_at"]
            for row in tried
            if row["queue"] == line["queue"]
            and row["outcome"] in {"acked", "dead"}
            and row["put_at"]
        )
        assert line["finished"] == len(elapsed)
        assert line["end_to_end_total_s"] == pytest.approx(sum(elapsed))
    for line in read(reported, "workers"):
        of = {key: line[key] for key in ("queue", "group", "worker")}
        check(line, [row for row in tried if of.items() <= row.items()])
    hours = read(reported, "times")
    assert sum(line["deliveries"] for line in hours) == len(tried)
    for line in hours:
        end = line["since"] + timedelta(minutes=1)
        check(line, [row for row in tried if line["since"] <= row["ended_at"] < end])

    apart = [line["queue"] for line in queues[:12]]
    others = [row for row in tried if row["queue"] not in apart]
    assert others, "the sample needs more than 12 queues"
    beyond = [line for line in read(reported, "queue_times") if line["queue"] == ""]
    assert sum(line["deliveries"] for line in beyond) == len(others)
    attempts = read(reported, "attempts")
    assert sum(line["acked"] for line in attempts if line["attempt"] == 10) == sum(
        row["outcome"] == "acked" for row in tried if row["attempt"] == 12
    )
    longest = read(reported, "longest_runs")
    assert [line["run_s"] for line in longest] == pytest.approx(
        sorted(seconds(row["ended_at"] - row["started_at"] for row in tried), reverse=True)[:20]
    )
    failed = [row for row in rows if row["outcome"] != "acked"]
    causes = read(reported, "failures")
    assert sum(line["deliveries"] for line in causes) == len(failed)
    assert {line["type"] for line in causes} == {"ValueError", "KeyError", *OUTCOMES[1:]}
    known = {row["id"]: row for row in failed}
    for line in causes:
        assert line["ids"]
        assert all(known[id]["queue"] == line["queue"] for id in line["ids"].split())


#: The expected groups, each with its step names.
STEP_GROUPS = {
    "page-*": ["page-1", "page-2", "page-17"],
    "page *": ["page 17", "page 18"],
    "step:*/fetch": ["step:3/fetch", "step:4/fetch"],
    "step:*/store": ["step:3/store", "step:4/store"],
    "upload-s3[*]": ["upload-s3[0]", "upload-s3[1]"],
    "day_*": ["day_2026-03-01", "day_2026-03-02T08:00:00+01:00", "day_2026-03-03T08:00:00.5Z"],
    "user *": ["user 123e4567-e89b-12d3-a456-426614174000", f"user {0xABC1 << 112:x}", "user 7"],
    "bill-*": [f"bill-01ARZ3NDEKTSV4RRFFQ69G5FA{letter}" for letter in "ABCD"],
    "part*": ["part1", "part2", "part3", "part10"],
    "shard*-row-*": [f"shard{shard}-row-{row}" for shard in range(4) for row in range(2)],
    "*": ["1", "2"],
    **{
        name: [name]
        for name in (
            "upload-s3",
            "sha1",
            "sha256",
            "sha512",
            "wait-30",
            "is-defaced",
            "is-effaced",
            "größe1",
            "größe2",
        )
    },
}


def test_step_names_are_grouped_only_if_their_job_has_variants(spark):
    from embedq.spark.pipelines.reports.step_names import group_names

    expected = {
        ("sync", name, group, len(names)) for group, names in STEP_GROUPS.items() for name in names
    } | {("other", "page-1", "page-1", 1)}
    values = ",".join(f"('{job}', '{name}')" for job, name, *_ in [*expected, *expected])
    runs = spark.sql(f"SELECT * FROM VALUES {values} AS runs(job, name)")
    assert sorted(map(tuple, group_names(runs).collect())) == sorted(expected)


@pytest.mark.long
def test_live_report_uses_the_same_fingerprints_as_triage(spark, tmp_path):
    from embedq.spark.pipelines import report
    from embedq.support.fingerprints import fingerprint

    path = tmp_path / "shop.db"
    with open_engine(path, maintenance=False) as engine:
        queue = engine.queue("orders", QueuePolicy(retain_ms=86_400_000))
        engine.queue("idle")
        engine.put_many(queue, [b"%d" % n for n in range(9)])
        for n, lease in enumerate(engine.claim(engine.group(queue), 9)):
            if n < 5:
                engine.ack(lease)
            else:
                error = ErrorInfo("ValueError", f"<b>{n}</b>", FRAME.format(n=n, name="ship"))
                engine.reject(lease, "no", error)
    options = {"path": str(path), "subscribePattern": ".*"}
    reported = report(spark, options, tmp_path / "report", title="Orders & more")
    assert (reported.deliveries, reported.letters) == (9, 4)
    text = reported.page.read_text()
    assert "<h1>Orders &amp; more</h1>" in text
    assert "<b>5</b>" not in text
    mark = fingerprint("ValueError", "", FRAME.format(n=0, name="ship"))
    (letters,) = read(reported, "dead_letters")
    assert (letters["fingerprint"], letters["letters"]) == (mark, 4)
    (failure,) = read(reported, "failures")
    assert (failure["fingerprint"], failure["dead"]) == (mark, 4)

    # A queue without history gives an empty report.
    nothing = report(spark, options | {"subscribePattern": "idle"}, tmp_path / "report")
    assert (nothing.deliveries, nothing.letters, nothing.plots) == (0, 0, ())
    assert list((tmp_path / "report" / "plots").iterdir()) == []
    assert "No delivery history for queue idle" in nothing.page.read_text()


def test_invalid_arguments_write_nothing(spark, tmp_path):
    from embedq.spark.pipelines import report

    with pytest.raises(InvalidOption, match="archive"):
        report(spark, tmp_path, tmp_path / "report")
    with pytest.raises(InvalidOption, match="s3://bucket"):
        report(spark, tmp_path, "s3://bucket/report")
    with pytest.raises(InvalidOption, match="states"):
        report(spark, {"path": "x", "subscribe": "q", "states": "dead"}, tmp_path)
    assert list(tmp_path.iterdir()) == []
