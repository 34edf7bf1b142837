"""Crawl a site: python crawler.py URL. After a crash, the same command continues the crawl."""

import hashlib
import sys
from html.parser import HTMLParser
from pathlib import Path
from urllib.error import HTTPError
from urllib.parse import urldefrag, urljoin
from urllib.request import urlopen

from embedq import Broker, Reject

PAGES = Path("pages")
broker = Broker("crawler.db")
# No max_length: handlers that put into their own full queue would deadlock.
urls = broker.queue("urls", str, dedup_window="30d")


class LinkParser(HTMLParser):
    """Collects the targets of links."""

    def __init__(self) -> None:
        super().__init__()
        self.links: list[str] = []

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        """Record the `href` of an `a` element."""
        if tag == "a" and (href := dict(attrs).get("href")):
            self.links.append(href)


def digest(url: str) -> str:
    """Return a name that is valid as a dedup key and as a file name."""
    return hashlib.sha256(url.encode()).hexdigest()


@urls.consumer(concurrency=4, rate="20/s")
def fetch(url: str) -> None:
    """Store a page and put its links. Both steps are safe to repeat after a crash."""
    try:
        with urlopen(url, timeout=30) as response:  # noqa: S310
            page: bytes = response.read()
            base: str = response.url
    except HTTPError as error:
        error.close()
        if error.code in {403, 404, 410}:
            raise Reject(str(error)) from error
        raise  # Other errors are retried.
    (PAGES / f"{digest(url)}.html").write_bytes(page)
    parser = LinkParser()
    parser.feed(page.decode(errors="replace"))
    for href in parser.links:
        link = urldefrag(urljoin(base, href)).url
        if link.startswith(urljoin(url, "/")):  # Stay on the site.
            urls.put(link, dedup_key=digest(link))


if __name__ == "__main__":
    PAGES.mkdir(exist_ok=True)
    for start in sys.argv[1:]:
        urls.put(start, dedup_key=digest(start))
    broker.run(burst=True)
    print(len(list(PAGES.iterdir())), "pages stored,", len(urls.dead.list()), "failed")
