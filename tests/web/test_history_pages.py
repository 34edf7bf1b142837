"""The stored charts and the job statistics pages."""

import threading

import pytest

import embedq.web
from embedq import Broker, JobFailed, RetryPolicy
from embedq.broker.dispositions import AckWithResult
from tests.web.harness import TOKEN, Client, dead_letter, text_of


@pytest.mark.slow
@pytest.mark.broker(virtual_time=True)
def test_jobs_are_sorted_and_link_to_their_charts(broker, client, clock):
    for name, arguments in (("slow", [1]), ("<fast>", [0, 100, 100])):
        declare = broker.job(name=name, concurrency=1, retry=RetryPolicy(max_attempts=1))
        job = declare(lambda speed: clock.advance(4 / speed))
        broker.jobs.enqueue_many(map(job.call, arguments))[-1].result(600)
    assert 'href="/jobs/stats"' in client.page("/jobs")
    assert client.all_rows("/jobs/stats") == ["slow", "&lt;fast&gt;"]
    assert client.all_rows("/jobs/stats?sort=failures") == ["&lt;fast&gt;", "slow"]
    assert "<fast> 3 1 " in text_of(client.page("/jobs/stats"))
    clock.advance(7200)
    assert "No attempts" in client.page("/jobs/stats", name="<fast>")
    text = text_of(client.page("/jobs/stats", name="<fast>", period="day"))
    assert "Failures per 15 min 1 in total" in text
    for url in ("/", "/jobs/stats"):
        assert client.get(url, period="month").status_code == 400


@pytest.mark.slow
def test_charts_show_what_happened_before_the_dashboard_started(path):
    with Broker(path, durability="normal") as broker:
        dead_letter(broker.queue("orders"), "x")
        broker.queue("orders").put("later", delay="10d")
    client = Client(embedq.web.app(Broker(path), token=TOKEN))
    for page in (client.page("/", period="week"), client.page("/queue", name="orders")):
        text = text_of(page)
        assert "1 in total 1 dead letter" in text
        assert "2 put" in text
        assert "overdue by" not in text


@pytest.mark.slow
def test_job_that_always_times_out_is_listed_as_the_slowest(broker, client):
    release = threading.Event()
    hangs = broker.job(name="hangs", timeout=0.05, retry=RetryPolicy(1))(lambda: release.wait(60))
    try:
        with pytest.raises(JobFailed):
            hangs.enqueue().result(60)
    finally:
        release.set()
    engine = broker.backend
    with engine.writer.entry, engine.writer.lock:
        engine.history.record_successes(1, [AckWithResult(("fast",), run_us=1000)])
    stats = broker.jobs.stats()
    assert [each.name for each in stats] == ["hangs", "fast"]
    duration_s = broker.jobs.list(name="hangs")[0].duration_s
    assert stats[0].failed_p95_s == pytest.approx(duration_s, rel=0.05)
    for order in ("p95_s", "p50_s", "failed_p95_s"):
        assert client.all_rows(f"/jobs/stats?sort={order}") == ["hangs", "fast"]
