"""Sample data, an HTTP client and a server for the dashboard tests."""

import asyncio
import html
import re
import threading
from contextlib import contextmanager, suppress
from urllib.parse import urlencode

import httpx
import uvicorn

from embedq.broker.core import StoreOnlyTask
from embedq.storage.ops.streams import SaveStream
from embedq.storage.read.streams import StreamRecord
from embedq.web.server import bind

TOKEN = "test-token-0123456789"
BEARER = {"Authorization": f"Bearer {TOKEN}"}


class Client:
    """A synchronous client for an ASGI application, with cookies."""

    def __init__(self, app, headers=BEARER, base_url="http://localhost"):
        transport = httpx.ASGITransport(app)
        self.http = httpx.AsyncClient(
            transport=transport, base_url=base_url, headers=headers, follow_redirects=True
        )

    def request(self, method, url, **options):
        return asyncio.run(self.http.request(method, url, **options))

    def get(self, url, /, **params):
        return self.request("GET", f"{url}?{urlencode(params)}" if params else url)

    def post(self, url, /, **fields):
        return self.request("POST", url, data=fields)

    def page(self, url, /, **params):
        """Return the HTML of a page that must load."""
        response = self.get(url, **params)
        assert response.status_code == 200, text_of(response.text)
        return response.text

    def follow(self, page, path):
        """Open the first link to `path`."""
        return self.page(links(page, path)[0])

    def submit(self, page, **changes):
        """Submit the first POST form of a page."""
        action, form = re.search(r'(?s)method="post" action="(.*?)"(.*?)</form>', page).groups()
        hidden = re.findall(r'type="hidden" name="(.*?)" value="(.*?)"', form)
        fields = {name: html.unescape(value) for name, value in hidden}
        return self.post(html.unescape(action), **fields | changes)

    def all_rows(self, url):
        """Return the ids of the table rows on this and all following pages."""
        page = self.page(url)
        following = re.search(r'rel="next" href="(.*?)"', page)
        rows = re.findall(r'<tr data-id="(.*?)"', page)
        return rows + (self.all_rows(html.unescape(following[1])) if following else [])


def text_of(page):
    return " ".join(html.unescape(re.sub("<.*?>", " ", page)).split())


def links(page, path):
    return [html.unescape(url) for url in re.findall(rf'href="({path}\?.*?)"', page)]


def charge_card(error):
    raise error


def fail_next(queue, error, group="default"):
    """Fail the next delivery with a real traceback."""
    with suppress(type(error)), queue.get(timeout=30, group=group):
        charge_card(error)


def dead_letter(queue, body, error=None, **options):
    """Create a dead letter in an empty queue and return its id."""
    receipt = queue.put(body, max_attempts=1, **options)
    fail_next(queue, error or ValueError("card declined"))
    return receipt.id


@contextmanager
def serve(app):
    """Serve an application on a free loopback port and yield its URL."""
    server = uvicorn.Server(uvicorn.Config(app, log_config=None, ws="none"))
    with bind("127.0.0.1", 0) as listener:
        thread = threading.Thread(target=server.run, args=([listener],))
        thread.start()
        try:
            yield f"http://127.0.0.1:{listener.getsockname()[1]}"
        finally:
            server.should_exit = True
            thread.join()


def store_failed_stream(broker, name, error):
    """Store a stream that has failed, without Spark."""
    record = StreamRecord(name, phase="failed", failures=1, error=error, error_at=1)
    broker.backend.writer.run(StoreOnlyTask(SaveStream(name, record)))


def fill_every_field(broker, name, value):
    """Store `name` in every kind of name and `value` in every kind of content."""
    import embedq

    error = type(name, (Exception,), {})(value)
    options = {"headers": {value: value}, "ordering_key": value}
    queue = broker.queue(name, retry=embedq.RetryPolicy(base="30d", cap="30d"))
    for body in ({value: value}, value, b"\xff" + value.encode()):
        queue.put(body, max_attempts=1, **options)
        fail_next(queue, error, name)
    queue.put(value)
    queue.get(group=name).reject(value)
    queue.put(value, **options)
    fail_next(queue, error, name)

    @broker.queue(f"{name} 2").consumer(name=name, group=name)
    def consume(body): ...

    @broker.schedule(every="300d", name=name, args=[value])
    @broker.job(name=name, queue=f"{name} 3", retry=embedq.RetryPolicy(max_attempts=1))
    def job(argument: str, *, fail: bool = False) -> str:
        embedq.current_job().progress(1, 2, argument)
        embedq.step(argument, lambda: argument)
        if fail:
            raise error
        return argument

    job.using(headers={value: value}).enqueue(value).result(60)
    with suppress(embedq.JobFailed):
        job.enqueue(value, fail=True).result(60)
    job.using(delay="1d").enqueue(value)
    broker.jobs.schedules()
    broker.quota(name).set(rate="1/h")
    broker.quota(name).set(key="".join(filter(str.isprintable, value)), concurrency=1)
    store_failed_stream(broker, name, value)


def crawl(client, start="/"):
    """Return every page that is reachable by links, by URL."""
    pages, pending = {}, [start]
    while pending:
        url = pending.pop()
        if url not in pages and not url.endswith(("/metrics", "/healthz")):
            pages[url] = client.page(url)
            pending += map(html.unescape, re.findall(r'<a [^>]*?href="(/.*?)"', pages[url]))
    return pages
