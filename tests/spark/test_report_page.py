"""Rendering of the report's page, plots and tables from sample data."""

from __future__ import annotations

import csv
import random
import struct
import sys
import warnings
from datetime import UTC, datetime, timedelta
from html.parser import HTMLParser

import pytest
from msgspec.structs import replace

from embedq.spark.pipelines.reports import findings, formatting
from embedq.spark.pipelines.reports.model import DeliveryStats, Durations, interval_for
from embedq.spark.pipelines.reports.spikes import find_spike
from tests import processes
from tests.released import VERSIONS
from tests.spark import report_samples as samples

pytestmark = pytest.mark.spark  # matplotlib and pyarrow are needed, but no JVM

MADE = datetime(2026, 3, 3, tzinfo=UTC)
PNG = b"\x89PNG"
SHOWN = 15
CAUSES = 10
MANY = [f"tenant-{n}/orders" for n in range(200)]


class ParsedPage(HTMLParser):
    """Collects the elements, attributes and text of a page."""

    def __init__(self, text):
        super().__init__()
        self.elements = []
        self.texts = []
        self.open = []
        self.feed(text)

    def handle_starttag(self, tag, attrs):
        self.elements.append((tag, dict(attrs)))
        if tag not in {"meta", "link", "img", "br", "source"}:
            self.open.append(tag)

    def handle_endtag(self, tag):
        assert self.open.pop() == tag

    def handle_data(self, data):
        if "style" not in self.open:
            self.texts.append(data)

    def all(self, tag):
        return [attributes for name, attributes in self.elements if name == tag]


def plots(measured):
    from embedq.spark.pipelines.reports.plots import plots

    return plots(measured)


def render(measured, title="Report"):
    from embedq.spark.pipelines.reports.page import Picture, page

    pictures = [Picture(plot.title, plot.alt, PNG, PNG) for plot in plots(measured)]
    return page(measured, pictures, title=title, created_at=MADE)


@pytest.mark.parametrize(
    "measured",
    [samples.nothing(), samples.many(["orders"], hours=1), samples.many(MANY)],
    ids=["nothing", "one queue", "200 queues"],
)
def test_page_is_well_formed_and_bounded(measured):
    text = render(measured)
    read = ParsedPage(text)
    assert read.open == []
    assert len(text) < 200_000
    ids = [attributes["id"] for _, attributes in read.elements if "id" in attributes]
    assert len(ids) == len(set(ids))
    links = [attributes["href"] for attributes in read.all("a")]
    assert links
    assert {link.removeprefix("#") for link in links} <= set(ids)
    assert len(read.all("caption")) == len(read.all("table"))
    assert all(len(attributes["alt"]) > 20 for attributes in read.all("img"))
    assert len(read.all("h1")) == 1
    assert len(read.all("tr")) < 15 * SHOWN


def test_page_has_no_scripts_or_external_resources():
    read = ParsedPage(render(samples.many(MANY)))
    assert not read.all("script")
    for _, attributes in read.elements:
        assert not [name for name in attributes if name.startswith("on")]
        for name in ("src", "srcset", "href"):
            assert attributes.get(name, "data:").startswith(("data:", "#"))


def test_one_error_in_five_queues_is_listed_once_with_its_queues():
    names = [f"shop-{n}" for n in range(5)]
    data = samples.many(names)
    data = replace(
        data,
        failures=[replace(data.failures[0], queue=n, group=None, deliveries=7) for n in names],
        letters=[replace(data.letters[0], queue=n, group=None, letters=2) for n in names],
    )
    page = ParsedPage(render(data))
    text = "".join(page.texts)
    assert len(page.all("article")) == 1
    assert text.count(data.failures[0].fingerprint) == 2  # failures and dead letters
    assert "35 deliveries" in text
    assert all(f"{name}: 7" in text and f"{name}: 2" in text for name in names)
    assert [it.subject for it in findings.failing(data)].count(data.failures[0].type) == 1


def test_legend_includes_a_queue_with_a_leading_underscore(monkeypatch):
    from embedq.spark.pipelines.reports.plots import LIGHT, FigureCanvasAgg

    figures = []
    monkeypatch.setattr(
        FigureCanvasAgg, "print_png", lambda self, *_, **__: figures.append(self.figure)
    )
    plots(samples.many(["_internal", "orders"]))[0].draw(LIGHT)
    labels = figures[0].axes[0].get_legend().get_texts()
    assert [label.get_text().strip() for label in labels] == ["_internal", "orders"]


def test_untrusted_text_is_escaped():
    hostile = samples.many(list(samples.HOSTILE))
    read = ParsedPage(render(hostile, title=samples.HOSTILE[0]))
    harmless = ParsedPage(
        render(samples.many([f"queue {n}" for n in range(len(samples.HOSTILE))]))
    )
    assert [tag for tag, _ in read.elements] == [tag for tag, _ in harmless.elements]
    text = "".join(read.texts)
    assert "</td><script>alert(1)</script>" in text
    assert "{{ 7*7 }}{% raw %}" in text
    assert all(c.isprintable() or c == "\n" for c in text if c != "\N{NO-BREAK SPACE}")
    assert "\\u202e" in text


def test_omitted_rows_are_counted():
    measured = samples.many(MANY)
    text = "".join(ParsedPage(render(measured)).texts)
    rest = measured.total.deliveries - sum(one.deliveries for one in measured.queues[:SHOWN])
    assert f"and 185 more, with {rest:,} deliveries" in text
    assert len(measured.failures) > CAUSES
    assert "more failures have other causes" in text


@pytest.mark.filterwarnings("error")
def test_plots_handle_missing_glyphs_and_math_syntax():
    from embedq.spark.pipelines.reports.plots import LIGHT

    measured = samples.many(list(samples.HOSTILE), hours=3)
    made = {plot.name: plot for plot in plots(measured)}
    assert list(made) == ["throughput", "durations", "queues", "failures", "attempts"]
    for name in ("throughput", "queues"):
        png = made[name].draw(LIGHT)
        width, height = struct.unpack(">II", png[16:24])
        assert png.startswith(PNG)
        assert width > 1000 < height * 2


def test_empty_report_has_no_plots_and_empty_intervals_are_kept():
    from embedq.spark.pipelines.reports.plots import LIGHT

    assert plots(samples.nothing()) == []
    measured = samples.many(["orders"], hours=30)
    del measured.intervals[3:25]
    (throughput, *_) = plots(measured)
    assert "30 intervals" in throughput.alt
    assert throughput.draw(LIGHT).startswith(PNG)


def test_csv_cells_cannot_be_formulas(tmp_path):
    from pyarrow import parquet

    from embedq.spark.pipelines.reports.tables import write_tables

    measured = samples.many(list(samples.HOSTILE))
    paths = write_tables(measured, tmp_path)
    assert len(paths) == 26
    with (tmp_path / "queues.csv").open(encoding="utf-8", newline="") as file:
        rows = list(csv.DictReader(file))
    assert len(rows) == len(samples.HOSTILE)
    names = [row["queue"] for row in rows]
    assert '\'=HYPERLINK("http://x.invalid";"y")' in names
    assert not [name for name in names if name.startswith("=") or "\x1b" in name]
    assert int(rows[0]["deliveries"]) == measured.queues[0].deliveries
    exact = parquet.read_table(tmp_path / "queues.parquet")
    assert exact["queue"].to_pylist() == list(samples.HOSTILE)
    write_tables(samples.nothing(), tmp_path)
    assert parquet.read_table(tmp_path / "queues.parquet").schema == exact.schema


def test_summary_names_the_slowest_queue_and_the_most_frequent_error():
    measured = replace(samples.many(["orders", "mail", "invoices"]), jobs=[], steps=[])
    worst = max(measured.queues, key=lambda one: one.wait.total)
    summary = findings.slow(measured)
    assert summary[1].subject == worst.queue
    assert "p99" in summary[1].after
    summary = findings.failing(measured)
    assert summary[0].before.startswith("12\N{NO-BREAK SPACE}%")
    assert summary[1].subject == measured.failures[0].type
    assert summary[1].detail == measured.failures[0].message
    assert summary[-1].subject == "max_attempts"


def test_summary_names_no_queue_if_none_dominates():
    assert len(findings.slow(samples.nothing())) == len(findings.failing(samples.nothing())) == 1
    assert not any(finding.subject for finding in findings.slow(samples.many(MANY)))


def test_summary_names_the_slowest_and_the_most_failing_job_with_a_step():
    measured = samples.many(["orders"])
    for finding in (findings.slow(measured)[1], findings.failing(measured)[1]):
        assert "job" in finding.before
        assert finding.subject == "orders"
        assert '"orders"' in finding.detail


def sentences(summary):
    return [
        "".join((it.before, it.subject and " ", *it[1:3], " ", it.detail)).replace(
            "\N{NO-BREAK SPACE}", " "
        )
        for it in summary
    ]


@pytest.mark.parametrize("noun", ["job", "queue"])
def test_summary_has_the_end_to_end_time_only_if_wait_and_run_time_omit_most_of_it(noun):
    def stats(name, *times):
        wait, run, elapsed = (Durations(*[value] * 6) for value in times)
        counts = dict.fromkeys(("deliveries", "messages", "waits", "finished"), 1)
        return DeliveryStats(
            queue=name, job=name, wait=wait, run=run, end_to_end=elapsed, **counts
        )

    def summary(*rows):
        data = replace(samples.nothing(), total=rows[0], **{f"{noun}s": rows})
        return sentences(findings.slow(data))

    others = stats("slow", 1, 60, 62), stats("instant", 0, 0, 0.001)
    assert "suspensions" not in "".join(summary(*others))
    headline, finding, *_ = summary(*others, stats("nap", 0, 0, 1), stats("trip", 0.04, 0.1, 4.3))
    assert headline.startswith("Apart from delays, suspensions and retries, messages spend")
    assert finding.startswith(f"End-to-end time of {noun} trip: p50 4.3 s, p95 4.3 s.")


QUIET = [(1, 100)] * 10


@pytest.mark.parametrize(
    ("queues", "where", "size"),
    [
        ({"a": [*QUIET, (40, 100), (0, 2), (50, 98), *QUIET]}, " in queue a", "45 % (90 of 200)"),
        (
            {"busy": [(900, 90_000)] * 23, "a": [*QUIET, *[(20, 100)] * 3, *QUIET]},
            " in queue a",
            "20 % (60 of 300)",
        ),
        (
            {"idle": [(0, 50)] * 23, "a": [*QUIET, *[(20, 100)] * 3, *QUIET]},
            " in queue a",
            "20 % (60 of 300)",
        ),
        (dict.fromkeys("ab", (*QUIET, *[(20, 100)] * 3, *QUIET)), "", "20 % (120 of 600)"),
    ],
    ids=["one queue", "beside a busy queue", "beside a healthy queue", "all queues"],
)
def test_summary_has_the_time_and_size_of_a_failure_spike(queues, where, size):
    (spike,) = sentences(findings.failing(samples.first_attempts(**queues)))
    assert spike.startswith(
        f"Failure spike{where} from 2026-03-01 18:00:00 to 2026-03-01 21:00:00 UTC: "
        f"{size.replace('%', '% of first attempts failed')}. At other times, 1.0 % failed"
    )


@pytest.mark.parametrize(
    "hours",
    [
        [(50, 100)],
        [(0, 9)] * 9,
        [(9, 9)] * 9,
        [(0, 1000)] * 9 + [(4, 4)],
        [(0, 3), (1, 3), (5, 6), (0, 2)],
        [(1000, 100_000)] * 9 + [(2000, 100_000)],
        [(0, 100)] * 2 + [(30, 100)] * 8,
        [(10, 100)] * 9 + [(1000, 10_000)],
    ],
    ids=[
        "one interval",
        "no failures",
        "only failures",
        "few failures",
        "small sample",
        "small rise",
        "most of the period",
        "more traffic",
    ],
)
def test_no_failure_spike(hours):
    assert find_spike(samples.first_attempts(a=hours)) is None


def test_random_failures_at_a_constant_rate_are_not_a_spike():
    rng = random.Random(1)
    for _ in range(300):
        rate, size = rng.choice((0.01, 0.1, 0.3)), rng.choice((2, 10, 50))
        attempts = [rng.randrange(size) for _ in range(rng.randrange(2, 40))]
        hours = [(sum(rng.random() < rate for _ in range(n)), n) for n in attempts]
        assert find_spike(samples.first_attempts(a=hours)) is None, hours


def test_tables_start_with_the_columns_of_the_last_release(tmp_path, release_envs):
    from embedq.spark.pipelines.reports.tables import write_tables

    script = (
        "from pathlib import Path\n"
        "from embedq.spark.pipelines.reports import model, tables\n"
        "data = model.ReportData(source='', total=model.DeliveryStats())\n"
        "tables.write_tables(data, Path('old'))"
    )
    processes.run(
        [sys.executable, "-c", script], cwd=tmp_path, env=release_envs[VERSIONS[0]], check=True
    )
    write_tables(samples.nothing(), tmp_path)
    released = {path.name: path.read_text().strip() for path in (tmp_path / "old").glob("*.csv")}
    assert len(released) == 13
    for name, header in released.items():
        assert f"{(tmp_path / name).read_text().strip()},".startswith(f"{header},")


def test_page_without_history_makes_no_claim_about_failures():
    letters = samples.many(["orders"]).letters
    data = replace(samples.nothing(), letters=letters, letter_count=5, without_history=["orders"])
    text = "".join(ParsedPage(render(data)).texts)
    assert "No delivery history for queue orders" in text
    assert "retain=" in text
    assert "Dead letters: 5" in text
    assert not [claim for claim in ("delivery failed", "No failures", "crashes") if claim in text]


#: From 1 ms to 40 years, in steps of 8 %.
TIME_RANGES_S = [0.001 * 1.08**n for n in range(363)]


@pytest.mark.parametrize("start", [samples.START, datetime(2027, 12, 31, 23, 59, 59, tzinfo=UTC)])
def test_time_axis_has_a_few_ticks_and_no_warning_for_any_range(start):
    from matplotlib.figure import Figure

    from embedq.spark.pipelines.reports.plots import _dates, _edges

    axes, problems = Figure().add_subplot(), {}
    axes.tick_params(labelcolor="black")
    for seconds in TIME_RANGES_S:
        length = interval_for(seconds)
        last = start + timedelta(seconds=seconds // length * length)
        intervals = [DeliveryStats(since=start), DeliveryStats(since=last)]
        edges = _edges(replace(samples.nothing(), intervals=intervals, interval_s=length))
        with warnings.catch_warnings(record=True, action="always") as caught:
            _dates(axes, edges)
            ticks = [tick for tick in axes.get_xticks() if edges[0] <= tick <= edges[-1]]
        if caught or not 2 <= len(ticks) <= 7:
            problems[seconds] = len(ticks), [str(each.message)[:40] for each in caught]
    assert problems == {}


def test_latency_plot_marks_isolated_intervals(monkeypatch):
    from embedq.spark.pipelines.reports.plots import LIGHT, FigureCanvasAgg

    figures = []
    monkeypatch.setattr(
        FigureCanvasAgg, "print_png", lambda self, *_, **__: figures.append(self.figure)
    )
    measured = samples.many(["orders"], hours=9)
    intervals = [measured.intervals[n] for n in (0, 2, 3, 5, 8)]
    plots(replace(measured, intervals=intervals))[1].draw(LIGHT)
    lines = figures[0].axes[0].get_lines()
    assert len(lines) == 4
    for line in lines:
        assert line.get_marker() == "o"
        assert [n for n, marked in enumerate(line.get_markevery()) if marked] == [0, 5, 8]


@pytest.mark.parametrize(
    ("value", "read"),
    [
        (None, "–"),
        (0.0, "0 ms"),
        (0.00042, "0.42 ms"),
        (0.0999, "99.9 ms"),
        (0.99996, "1 s"),
        (1.254, "1.25 s"),
        (59.996, "1 min"),
        (100, "1 min 40 s"),
        (3600, "1 h"),
        (7199.9, "2 h"),
        (90_000, "1 d 1 h"),
        (40_000_000, "462 d 23 h"),
    ],
)
def test_duration_format(value, read):
    assert formatting.seconds(value).replace("\N{NO-BREAK SPACE}", " ") == read


@pytest.mark.parametrize(
    ("part", "whole", "read"),
    [
        (0, 0, "–"),
        (0, 9, "0 %"),
        (1, 9999, "<0.1 %"),
        (1, 15, "6.7 %"),
        (1, 2, "50 %"),
        (9999, 10_000, ">99.9 %"),
        (9, 9, "100 %"),
    ],
)
def test_percentage_is_never_rounded_to_zero_or_one_hundred(part, whole, read):
    assert formatting.share(part, whole).replace("\N{NO-BREAK SPACE}", " ") == read


@pytest.mark.parametrize(
    ("length", "span"), [(0, 1), (1999, 10), (11_000, 60), (7 * 86_400, 3600), (1e9, 1_814_400)]
)
def test_interval_length_bounds_the_number_of_intervals(length, span):
    assert interval_for(length) == span
    assert length / span <= 1000
