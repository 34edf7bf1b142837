"""A call that nothing running can complete logs once what it waits for."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress

import pytest

from embedq import Broker, QueueFull, gather
from embedq.broker.waiting import stalls
from tests.app.harness import spawn
from tests.polling import wait_until
from tests.processes import TIMEOUT_S

pytestmark = pytest.mark.slow
#: Long enough for several checks.
WAIT_S = 0.5
both_styles = pytest.mark.parametrize("is_async", [False, True], ids=["sync", "async"])


@pytest.fixture(params=["host", "client"])
def app(request, path, monkeypatch):
    monkeypatch.setattr(stalls, "WARN_AFTER_S", 0.1)
    monkeypatch.setattr("embedq.jobs.handle.WARN_AFTER_S", 0.1)
    monkeypatch.setattr(stalls, "_logged_at", {})
    with ExitStack() as stack:
        if request.param == "client":
            stack.enter_context(Broker(path, role="host")).wait_until_served()
        broker = Broker(path, role=request.param)
        stack.callback(broker.stop)
        yield broker


def warnings(caplog):
    return [text for text in caplog.messages if " is waiting for " in text]


def put(queue, is_async, timeout):
    if is_async:
        return asyncio.run(queue.aput(1, timeout=timeout))
    return queue.put(1, timeout=timeout)


def result(handle, is_async, timeout):
    return asyncio.run(handle.aresult(timeout)) if is_async else handle.result(timeout)


def only_warning(caplog, call, remedy):
    """Return the warning of a call that completes after `remedy`."""
    with ThreadPoolExecutor() as executor:
        future = executor.submit(call)
        try:
            wait_until(lambda: warnings(caplog))
            with pytest.raises(TimeoutError):
                future.result(WAIT_S)
        finally:
            remedy()
        future.result(TIMEOUT_S)
    (text,) = warnings(caplog)
    return text


@both_styles
def test_put_names_the_group_without_a_consumer(app, caplog, is_async):
    queue = app.queue("q", max_length=1)
    audit = queue.group("audit", start="beginning")
    queue.consumer(lambda _: None)
    with app:
        queue.put(0)
        text = only_warning(caplog, lambda: put(queue, is_async, None), audit.remove)
    assert "group 'audit' has no running consumer" in text


def test_put_into_a_paused_queue(app, caplog):
    queue = app.queue("q", max_length=1)
    queue.consumer(lambda _: None)
    queue.pause()
    with app:
        queue.put(0)
        assert "queue.resume()" in only_warning(caplog, lambda: queue.put(1), queue.resume)


def test_enqueue_into_a_full_queue_without_a_worker(app, caplog):
    app.queue("work", max_length=1)
    job = app.job(abs, name="job", queue="work")
    job.enqueue(1)
    assert "embedq run MODULE" in only_warning(caplog, lambda: job.enqueue(2), app.start)


@both_styles
def test_back_pressure_gives_no_warning(app, caplog, is_async):
    queue, release = app.queue("q", max_length=1), threading.Event()
    queue.consumer(lambda _: release.wait(TIMEOUT_S))
    with app:
        queue.put(0)
        wait_until(lambda: queue.stats().groups[0].leased)
        with pytest.raises(QueueFull):
            put(queue, is_async, WAIT_S)
        release.set()
    assert warnings(caplog) == []


def test_handler_that_waits_for_a_working_handler_gives_no_warning(app, caplog):
    queue, finished = app.queue("q", max_length=2), threading.Event()

    @queue.consumer(concurrency=2, prefetch=1)
    def handle(number: int):
        if number:
            wait_until(lambda: queue.stats().groups[0].leased == 2)
            with suppress(QueueFull):
                queue.put(0, timeout=WAIT_S)
            finished.set()
        finished.wait(TIMEOUT_S)

    queue.put_many([0, 1])
    app.run(burst=True)
    assert finished.is_set()
    assert warnings(caplog) == []


CRAWLER = """
import asyncio, logging, sys
from embedq import Broker
from embedq.broker.waiting import stalls

stalls.WARN_AFTER_S = 0.2
logging.basicConfig(filename={log!r})
broker = Broker({path!r})
urls = broker.queue("urls", int, max_length=4)

def crawl(url: int):
    urls.put(url)

async def acrawl(url: int):
    await asyncio.gather(urls.aput(url))

def crawl_batch(batch):
    urls.put(0)

urls.consumer(concurrency=2, **{options!r})({handler})
if __name__ == "__main__":
    urls.put_many([1, 2, 3, 4])
    with broker:
        sys.stdin.read()
"""


@pytest.mark.parametrize(
    ("handler", "options"),
    [("crawl", {}), ("acrawl", {}), ("crawl", {"pool": "process"}), ("crawl_batch", {"batch": 4})],
    ids=["thread", "async", "process", "batch"],
)
def test_handlers_that_all_put_into_their_full_queue(app, path, handler, options):
    if app.holder.settings.role == "host":
        app.queue("urls").stats()  # the crawler becomes a client
        app.wait_until_served()
    else:
        path = path.with_name("own.db")
    log, script = path.with_name("log.txt"), path.with_name("crawler.py")
    script.write_text(
        CRAWLER.format(log=str(log), path=str(path), handler=handler, options=options)
    )
    with ExitStack() as stack:
        spawn(stack, f"import runpy; runpy.run_path({str(script)!r}, run_name='__main__')")
        wait_until(lambda: log.exists() and "is a deadlock" in log.read_text())


@both_styles
def test_result_without_a_worker(app, caplog, is_async):
    handle = app.job(abs, name="job").enqueue(-1)
    text = only_warning(caplog, lambda: result(handle, is_async, None), app.start)
    assert "no worker consumes queue" in text.lower()
    assert "embedq run MODULE" in text


def test_result_of_a_job_whose_child_is_in_a_paused_queue(app, caplog):
    child, queue = app.job(abs, name="child", queue="children"), app.queue("children")
    parent = app.job(lambda: gather("all", [child.call(1)]), name="parent")
    queue.pause()
    with app:
        assert "is paused" in only_warning(caplog, parent.enqueue().result, queue.resume)


@both_styles
def test_delayed_running_and_queued_jobs_give_no_warning(app, caplog, is_async):
    release = threading.Event()
    job = app.job(lambda: release.wait(TIMEOUT_S), name="job", concurrency=1)

    def wait_for(handle):
        with pytest.raises(TimeoutError):
            result(handle, is_async, WAIT_S)

    wait_for(job.using(delay="1h").enqueue())
    with app:
        running, queued = job.enqueue(), job.enqueue()
        wait_until(lambda: running.status().state == "running")
        wait_for(running)
        wait_for(queued)
        release.set()
    assert warnings(caplog) == []
