"""A worker process starts no call beyond `max_messages` or `max_rss`."""

from __future__ import annotations

import re
import sys
import threading
from collections import Counter
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from tests.platforms import WINDOWS
from tests.workers.process_app import App, until

pytestmark = pytest.mark.slow

COUNTING = """
jobs = broker.queue("jobs")
kept = []

def work(body, delivery: Delivery):
    signal.signal(signal.SIGTERM, lambda *_: note("signal", 0, 0))
    note(os.getpid(), body, delivery.attempt)
    if "max_rss" in OPTIONS and body % 100 == 99:
        kept.append(b"x" * (200 << 20))

async def work_async(body, delivery: Delivery):
    work(body, delivery)

jobs.consumer(pool="process", **OPTIONS)(work_async if IS_ASYNC else work)
"""


@pytest.mark.parametrize(
    ("options", "is_async", "per_process"),
    [
        ({"max_messages": 1}, False, 1),
        ({"max_messages": 100}, False, 100),
        ({"max_messages": 100, "prefetch": 64}, True, 100),
        ({"max_messages": 1, "concurrency": 2}, True, 1),
        pytest.param(
            {"max_rss": "200MB"},
            False,
            100,
            marks=pytest.mark.skipif(
                sys.platform == "darwin", reason="only on systems that report current memory"
            ),
        ),
    ],
    ids=str,
)
def test_no_call_starts_beyond_a_limit(tmp_path, options, is_async, per_process, caplog):
    source = f"OPTIONS, IS_ASYNC = {options!r}, {is_async}\n{COUNTING}"
    count = 3 * per_process
    with App(tmp_path, source) as app:
        app.put("jobs", *range(count))
        app.wait("jobs")
        until(lambda: len(app.events("worker_recycled")) == 3)
        records = app.records()
        assert not app.events("worker_died")
    assert list(Counter(pid for pid, _, _ in records).values()) == [per_process] * 3
    bodies = [int(body) for _, body, _ in records]
    assert (sorted(bodies) if "concurrency" in options else bodies) == list(range(count))
    assert {attempt for _, _, attempt in records} == {"1"}
    assert "max_rss" not in caplog.text


def test_pool_warns_once_if_its_workers_start_above_max_rss(tmp_path, caplog):
    source = """
model = b"x" * (32 << 20) if is_worker() else b""

@broker.queue("jobs").consumer(pool="process", concurrency=2, max_rss="32MiB")
def work():
    note(os.getpid())
"""
    with App(tmp_path, source) as app:
        app.put("jobs", *range(3))
        app.wait("jobs")
    assert len({pid for (pid,) in app.records()}) == 3
    (warning,) = [each for each in caplog.records if "max_rss" in each.getMessage()]
    assert warning.levelname == "WARNING"
    used, limit = map(float, re.findall(r"([\d.]+) MiB", warning.getMessage()))
    assert used > limit == 32


def test_batch_that_reaches_the_limit_is_the_last(tmp_path):
    source = """
@broker.queue("jobs").consumer(pool="process", batch=4, max_messages=6)
def work(batch):
    note(os.getpid(), len(batch))
"""
    with App(tmp_path, source) as app:
        app.put("jobs", *range(20))
        app.wait("jobs")
    totals: Counter[str] = Counter()
    for pid, size in app.records():
        assert totals[pid] < 6
        totals[pid] += int(size)
    assert totals.total() == 20


GATED = """
broker.on_worker_start(lambda: note("ready", os.getpid()))

@broker.queue("jobs", retry=AT_ONCE).consumer(pool="process", max_messages=1)
def work(n):
    note("start", n)
    while not (FOLDER / "open").exists():
        time.sleep(0.01)
    note("end", n)
    if n == "crash" and not (FOLDER / "crashed").exists():
        (FOLDER / "crashed").touch()
        os._exit(9)
"""


def wait_for_successor(app: App) -> None:
    until(lambda: sum(each.was_ready for each in list(app.pools[0]._workers)) == 2)


@pytest.mark.parametrize("calls", [["a", "b"], ["crash", "crash", "b"]])
def test_successor_starts_during_the_last_call_but_waits_for_it(tmp_path, calls):
    with App(tmp_path, GATED) as app:
        app.put("jobs", calls[0], "b")
        wait_for_successor(app)
        (tmp_path / "open").touch()
        app.wait("jobs")
    steps = [words for words in app.records() if words[0] != "ready"]
    order = [n for _, n in steps[::2]]  # the successor may claim before the crash is recorded
    assert sorted(order) == sorted(calls)
    assert steps == [[step, n] for n in order for step in ("start", "end")]


def test_drain_stops_a_waiting_successor(tmp_path):
    with App(tmp_path, GATED) as app:
        app.put("jobs", "a", "b")
        wait_for_successor(app)
        (pool,) = app.pools
        pool.close()
        until(lambda: len(pool.pids) == 1)
        (tmp_path / "open").touch()
        until(lambda: pool.ended)
    assert [words for words in app.records() if words[0] != "ready"] == [
        ["start", "a"],
        ["end", "a"],
    ]


def test_max_age_applies_while_a_successor_waits(tmp_path):
    source = """
@broker.queue("jobs").consumer(pool="process", max_messages=1000, max_age=2)
def work(n):
    pass
"""
    with App(tmp_path, source) as app:
        until(lambda: app.pools[0].pids)
        (first,) = list(app.pools[0]._workers)
        first.needs_successor = True  # as after a burst of messages
        app.pools[0]._request_stage(0)
        until(lambda: first.pid not in app.pools[0].pids)
        assert app.events("worker_recycled")[0]["pid"] == first.pid
        app.put("jobs", 1)
        app.wait("jobs")


CRAWLING = """
@broker.job(pool="process", max_messages=1, retry=RetryPolicy(max_attempts=1))
def crawl(url: str) -> list[str]:
    import scrapy
    from scrapy.crawler import CrawlerProcess

    titles = []

    class Spider(scrapy.Spider):
        name, start_urls = "pages", [url]

        def parse(self, response):
            titles.append(response.css("title::text").get())
            yield from response.follow_all(css="a")

    process = CrawlerProcess({
        "TELNETCONSOLE_ENABLED": False,
        "REMOTE_CONTROL_ENABLED": False,
        "HTTPPROXY_ENABLED": False,
        "COOKIES_ENABLED": False,  # the middleware can download the public suffix list
        "LOG_LEVEL": "ERROR",
    })
    process.crawl(Spider)
    process.start(install_signal_handlers=False)  # Twisted's reactor cannot be restarted
    return titles
"""


@pytest.mark.skipif(WINDOWS, reason="only on systems for which Scrapy is installed")
def test_scrapy_crawls_run_as_jobs(tmp_path: Path) -> None:
    pytest.importorskip("scrapy")
    site = tmp_path / "site"
    site.mkdir()
    (site / "last.html").write_text("<title>last</title>")
    for name in "abc":
        (site / f"{name}.html").write_text(f'<title>{name}</title><a href="last.html">next</a>')
    handler = partial(SimpleHTTPRequestHandler, directory=site)
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            with App(tmp_path, CRAWLING) as app:
                base = f"http://127.0.0.1:{server.server_port}"
                handles = [app.module.crawl.enqueue(f"{base}/{name}.html") for name in "abc"]
                results = [handle.result(timeout=60) for handle in handles]
        finally:
            server.shutdown()
    assert results == [[name, "last"] for name in "abc"]
