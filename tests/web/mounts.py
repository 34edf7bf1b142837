"""Checks that apply to every way of mounting the dashboard."""

from collections import deque
from html.parser import HTMLParser
from urllib.parse import urlencode, urljoin, urlsplit

from embedq.web.application import ACTIONS, PAGES
from embedq.web.security import SECURITY_HEADERS


class Targets(HTMLParser):
    """The requests that a page can cause, as (method, URL, form fields)."""

    def __init__(self, page):
        super().__init__()
        self.requests, self._form = [], None
        self.feed(page)

    def handle_starttag(self, tag, attributes):
        values = dict(attributes)
        if tag == "form" and values.get("method") != "dialog":
            self._form = values.get("method", "get").upper(), values.get("action", ""), {}
            self.requests.append(self._form)
        elif tag == "input" and self._form and "name" in values:
            self._form[2][values["name"]] = values.get("value") or "x" * ("required" in values)
        if "formaction" in values:
            self.requests.append((self._form[0], values["formaction"], self._form[2]))
        self.requests += [("GET", values[name], {}) for name in ("href", "src") if name in values]

    def handle_endtag(self, tag):
        if tag == "form":
            self._form = None


def follow_everything(http, prefix):
    """Request every link, asset, form and redirect with an `httpx.Client`, and check the prefix.

    Each kind of URL is requested a few times at most. Returns the paths that were requested.
    """
    start = str(http.base_url.join(f"{prefix}/"))
    # Actions remove data, so all pages come first. Signing out comes last.
    pages, actions, logouts = deque([("GET", start, {})]), deque(), deque()
    seen, counts, paths = set(), {}, set()
    while pending := pages or actions or logouts:
        method, url, fields = pending.popleft()
        parts = urlsplit(url)
        kind = (
            method,
            parts.path,
            *sorted(each.partition("=")[0] for each in parts.query.split("&")),
        )
        if (method, url, urlencode(fields)) in seen or counts.get(kind, 0) >= 3:
            continue
        seen.add((method, url, urlencode(fields)))
        counts[kind] = counts.get(kind, 0) + 1
        paths.add(parts.path.removeprefix(prefix))
        options = {"data" if method == "POST" else "params": fields or None}
        response = http.request(method, url, follow_redirects=False, **options)
        # Only the dashboard sends this header, so the request has reached it.
        policy = "Content-Security-Policy"
        assert response.headers.get(policy) == SECURITY_HEADERS[policy], (method, url)
        assert response.status_code not in {403, 405, 500}, (method, url)
        assert "This page does not exist" not in response.text, (method, url)
        for cookie in response.headers.get_list("set-cookie"):
            assert f"Path={prefix};" in f"{cookie};"
        found = []
        if response.is_redirect:
            found = [("GET", response.headers["location"], {})]
        elif "text/html" in response.headers.get("content-type", ""):
            found = Targets(response.text).requests
        for next_method, target, next_fields in found:
            absolute = urljoin(url, target).partition("#")[0]
            assert absolute.startswith(start), f"{url} refers to {target}, outside {prefix}/"
            group = actions if next_method == "POST" else pages
            group = logouts if absolute.endswith("/logout") else group
            group.append((next_method, absolute, next_fields))
    assert paths >= set(PAGES), f"no link leads to {set(PAGES) - paths}"
    assert paths >= {"/queue/pause", "/dead/redrive", "/schedule/run"}, set(ACTIONS) - paths
    return paths


def assert_guards_hold(http, prefix, queue):
    """Check the guards with a signed-in `httpx.Client`, and then pause `queue`."""
    page = http.get(f"{prefix}/")
    assert page.status_code == 200
    assert {name: page.headers[name] for name in SECURITY_HEADERS} == SECURITY_HEADERS
    assert page.headers["Cache-Control"] == "no-store"
    url, form = f"{prefix}/queue/pause", {"queue": queue.name, "csrf": http.cookies["embedq_csrf"]}
    assert http.get(f"{prefix}/", headers={"Host": "other.example"}).status_code == 400
    assert http.get(url, params=form).status_code == 405
    assert http.put(url, data=form).status_code == 405
    assert http.post(url, data=form | {"csrf": "0" * 32}).status_code == 403
    assert http.post(url, data=form, headers={"Origin": "http://other.example"}).status_code == 403
    assert http.post(url, data=form, headers={"Sec-Fetch-Site": "cross-site"}).status_code == 403
    assert http.post(url, data=form | {"padding": "x" * (1 << 20)}).status_code == 413
    assert not queue.stats().paused
    origin = {"Origin": str(http.base_url).rstrip("/")}
    assert http.post(url, data=form, headers=origin).status_code == 303
    assert queue.stats().paused


def assert_api_works(http, prefix, headers):
    """Enqueue, read and cancel "shop.approve" with a signed-in `httpx.Client`."""
    url, call = f"{prefix}/api/v1/jobs", {"job": "shop.approve", "delay": "1d"}
    assert http.post(url, json=call).status_code == 401
    created = http.post(url, json=call, headers=headers)
    assert created.status_code == 201, created.text
    location = created.headers["location"]
    assert http.get(location, headers=headers).json()["state"] == "delayed"
    assert http.post(f"{location}/cancel", headers=headers).json()["state"] == "cancelled"
