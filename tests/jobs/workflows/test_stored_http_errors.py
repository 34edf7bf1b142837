"""The errors of HTTP clients, raised by real requests to a local server."""

import socket
import ssl
import threading
import urllib.error
import urllib.request
from contextlib import contextmanager, suppress

import pytest
import requests
import trustme

from embedq import InvalidPayload
from embedq.jobs.step_errors import error_encoder
from embedq.jobs.step_errors.stored_errors import decode_error, encode_error
from tests.jobs.workflows.error_shapes import MIB, READER, Refused, again

HEAD = (
    b"HTTP/1.1 429 Slow Down\r\nContent-Type: text/plain; charset=latin-1\r\n"
    b"Set-Cookie: a=secret\r\nSet-Cookie: b=secret\r\nVia: 1\r\nVia: 2\r\nRetry-After: 7\r\n"
)


def framed(framing, body):
    if framing == "length":
        return HEAD + b"Content-Length: %d\r\n\r\n%b" % (len(body), body)
    if framing == "close":
        return HEAD + b"\r\n" + body
    parts = [body[start : start + 5000] for start in range(0, len(body), 5000)]
    chunks = b"".join(b"%x\r\n%b\r\n" % (len(each), each) for each in (*parts, b""))
    return HEAD + b"Transfer-Encoding: chunked\r\n\r\n" + chunks


@contextmanager
def serving(data, rest=b"", context=None):
    """Serve one request. Yield the URL, and an event that sends `rest` and ends the response."""
    proceed = threading.Event()

    def respond():
        with suppress(OSError):
            peer = listener.accept()[0]
            with context.wrap_socket(peer, server_side=True) if context else peer as peer:
                with peer.makefile("rb") as request:
                    while request.readline().strip():
                        pass
                peer.sendall(data)
                if rest and proceed.wait(60):
                    peer.sendall(rest)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(60)
        thread = threading.Thread(target=respond, daemon=True)
        thread.start()
        try:
            yield f"http{'s' if context else ''}://127.0.0.1:{listener.getsockname()[1]}/", proceed
        finally:
            proceed.set()
            thread.join(60)


def fetch(url, context=None):
    handlers = (urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context))
    request = urllib.request.Request(url, headers={"Authorization": "secret"})
    with pytest.raises(urllib.error.URLError) as raised:
        urllib.request.build_opener(*handlers).open(request, timeout=60)
    return raised.value


@pytest.fixture(autouse=True)
def long_timeout(monkeypatch):
    monkeypatch.setattr(error_encoder, "BODY_TIMEOUT_S", 60)


@pytest.fixture(scope="module")
def client_context():
    """Loading the system's certificates for every request would be slow."""
    return ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)


@pytest.mark.parametrize("size", [0, 3, 50_000])
@pytest.mark.parametrize("framing", ["length", "chunked", "close"])
def test_urllib_error_is_readable_in_both_runs(framing, size, client_context):
    body = b"\xe9\r\n\r\n" * size
    with serving(framed(framing, body)) as (url, _), fetch(url, client_context) as error:
        start = error.read(2)  # the step has read this
        assert b"secret" not in encode_error(error)
        for each in (once := again(error), again(once), error):
            with each:
                assert (each.code, each.status, each.reason) == (429, 429, "Slow Down")
                assert (each.url, each.geturl(), str(each)) == (url, url, str(error))
                assert each.headers.get_all("via") == ["1", "2"]
                assert each.info().get_content_charset() == "latin-1"
                assert (each.getheader("retry-after"), type(each)) == ("7", type(error))
                assert start + each.readline() + each.fp.read(1) + each.read() == body
                assert each.read() == b""


@pytest.mark.slow
@pytest.mark.parametrize("framing", ["length", "chunked", "close"])
def test_urllib_error_over_tls(framing, monkeypatch):
    authority, body = trustme.CA(), b"x" * 100_000
    server, client = map(ssl.SSLContext, (ssl.PROTOCOL_TLS_SERVER, ssl.PROTOCOL_TLS_CLIENT))
    authority.issue_cert("127.0.0.1").configure_cert(server)
    authority.configure_trust(client)
    data = framed(framing, body)
    with serving(data[:-99], data[-99:], server) as (url, proceed), fetch(url, client) as error:
        with monkeypatch.context() as patch:
            patch.setattr(error_encoder, "BODY_TIMEOUT_S", 0.05)
            with again(error) as early, pytest.raises(Refused):
                early.read()
        proceed.set()
        with again(error) as replayed:
            assert replayed.read() == error.read() == body


@pytest.mark.parametrize("problem", ["late", "large"])
@pytest.mark.parametrize("framing", ["length", "chunked", "close"])
def test_body_that_is_not_stored_is_refused_but_not_consumed(
    framing, problem, client_context, monkeypatch
):
    body = b"x" * (2 * MIB if problem == "large" else 100)
    data = framed(framing, body)
    if problem == "late":
        monkeypatch.setattr(error_encoder, "BODY_TIMEOUT_S", 0.01)
    with serving(data[:-20], data[-20:]) as (url, proceed), fetch(url, client_context) as error:
        with again(error) as replayed:
            assert (replayed.code, replayed.headers["Retry-After"]) == (429, "7")
            with pytest.raises(Refused, match="response body"):
                replayed.read()
        proceed.set()
        assert error.read() == body


def test_truncated_body_fails_in_both_runs(client_context):
    with serving(framed("length", b"x" * 9)[:-1]) as (url, _), fetch(url, client_context) as error:
        for each in (again(error), error):
            with each, pytest.raises(Exception, match="8 bytes read"):
                each.read()


def test_url_error_keeps_its_reason():
    error = urllib.error.URLError(socket.gaierror(-2, "unknown"))
    reason = again(error).reason
    assert (type(reason), reason.errno, str(again(error))) == (socket.gaierror, -2, str(error))


def check_cookie_is_a_placeholder(headers):
    assert ("Set-Cookie" in headers, headers.get("Cookie")) == (True, None)
    assert "<not stored>" in f"{dict(headers)}"
    pairs = [*headers.items(), *getattr(headers, "multi_items", list)()]
    pairs += zip(headers.keys(), headers.values(), strict=True)
    listed = [value for name, value in pairs if name.lower() == "set-cookie"]
    assert len(listed) >= 2
    for value in (headers["set-cookie"], headers.get("Set-Cookie"), *listed):
        with pytest.raises(Refused, match="credentials"):
            value.split(";")


def test_cookie_in_an_error_of_urllib_is_a_placeholder(client_context):
    with serving(framed("length", b"")) as (url, _), fetch(url, client_context) as error:
        with again(error) as replayed:
            check_cookie_is_a_placeholder(replayed.headers)
            with pytest.raises(Refused, match="credentials"):
                replayed.headers.get_all("set-cookie")[1].split(";")
        assert error.headers.get_all("set-cookie") == ["a=secret", "b=secret"]


def test_call_with_replayed_headers_names_the_cookie(app):
    @app.job
    def audit(headers: dict[str, str]):
        pass

    error = ValueError("failed")
    error.headers = requests.structures.CaseInsensitiveDict({"Set-Cookie": "secret"})
    with pytest.raises(InvalidPayload, match=r"error\.headers\['Set-Cookie'\].*inside the step"):
        audit.call(dict(again(error).headers))


def test_cookie_is_refused_in_a_process_that_lacks_the_class_of_the_headers():
    error = ValueError("failed")
    error.headers = requests.structures.CaseInsensitiveDict({"Set-Cookie": "secret"})
    data = encode_error(error)
    replayed = decode_error(data.replace(b"CaseInsensitiveDict", b"Missing"), READER)
    assert b"secret" not in data
    with pytest.raises(Refused, match="credentials"):
        replayed.headers.get("set-cookie")


@pytest.mark.parametrize("library", ["requests", "httpx", "httpx2"])
def test_response_of_a_library_has_its_methods(library, client_context):
    if (library := pytest.importorskip(library)) is not requests:
        client = library.Client(trust_env=False, verify=client_context)
    else:
        client = requests.Session()
        client.trust_env = False
    with serving(framed("chunked", b"caf\xe9" * 5000)) as (url, _), client:
        original = client.get(url, headers={"Authorization": "secret", "Cookie": "secret"})
    with pytest.raises(library.HTTPError) as raised:
        original.raise_for_status()
    data = encode_error(raised.value)
    assert b"secret" not in data
    response = decode_error(data, READER).response
    for name in ("status_code", "text", "content", "url", "elapsed", "is_redirect"):
        assert getattr(response, name) == getattr(original, name)
    assert dict(response.headers.items()).keys() == dict(original.headers.items()).keys()
    assert response.headers["via"] == original.headers["via"] == "1, 2"
    check_cookie_is_a_placeholder(response.headers)
    check_cookie_is_a_placeholder(again(again(raised.value)).response.headers)
    assert (type(response), response.request.method) == (type(original), "GET")
    with pytest.raises(ValueError):  # noqa: PT011
        response.json()
    with pytest.raises(Refused, match="credentials"):
        response.request.headers.get("Authorization")


@pytest.mark.slow
def test_error_of_the_openai_client_keeps_its_response_but_no_credentials():
    httpx2, openai = pytest.importorskip("httpx2"), pytest.importorskip("openai")
    with (
        serving(framed("length", b'{"wait": 1}')) as (url, _),
        httpx2.Client(trust_env=False) as http,
        pytest.raises(openai.RateLimitError) as raised,
    ):
        openai.OpenAI(
            api_key="secret", base_url=url, http_client=http, max_retries=0
        ).models.list()
    assert b"secret" not in encode_error(raised.value)
    response = again(raised.value).response
    assert (response.headers["retry-after"], response.json()) == ("7", {"wait": 1})
