"""Authentication, Host and Origin checks, CSRF protection and security headers."""

from __future__ import annotations

import hmac
import inspect
import ipaddress
import re
import secrets
from collections.abc import Awaitable, Callable, Iterable, Mapping
from fnmatch import fnmatchcase
from functools import lru_cache, partial
from http import HTTPStatus
from typing import Any, Final, Literal, NamedTuple, TypeVar
from urllib.parse import parse_qsl, quote

from starlette.concurrency import run_in_threadpool
from starlette.datastructures import Headers
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response

from embedq.clock import SystemClock
from embedq.errors import InvalidOption, invalid_value, short_repr

T = TypeVar("T")
Authenticator = Callable[[Request], bool | Response | Awaitable[bool | Response]]

SECURITY_HEADERS: Final = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; "
        "connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'"
    ),
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    # With "no-referrer", browsers would submit forms with "Origin: null".
    "Referrer-Policy": "same-origin",
    "X-Content-Type-Options": "nosniff",
    "X-Frame-Options": "DENY",
}
CSRF_COOKIE: Final = "embedq_csrf"
FORM_BYTES: Final = 1 << 20
_SESSION_S: Final = 30 * 86_400
#: A key in the ASGI scope of a request that is handled without an event loop.
BLOCKING: Final = "embedq.blocking"
_HOST: Final = re.compile(r"(?:\[([0-9a-f:.]+)\]|([a-z0-9._-]+))(?::(\d{1,5}))?", re.ASCII)


class Session(NamedTuple):
    """A sign-in with the token. `issued` is its time in seconds since the epoch."""

    id: str
    issued: int


class AccessPolicy:
    """Decides which requests are allowed. See `embedq.web.app` for the arguments.

    It keeps no state, so sessions work across the worker processes of an application server.
    """

    def __init__(
        self,
        token: str | None = None,
        auth: Authenticator | Literal["none"] | None = None,
        allowed_hosts: Iterable[str] = (),
        api_token: str | Iterable[str] | None = None,
        api_jobs: Iterable[str] = (),
        *,
        read_only: bool = False,
    ) -> None:
        _check_authentication(token, auth)
        self._api_tokens, self._api_jobs = _as_list(api_token), _as_list(api_jobs)
        self.has_api = api_token is not None
        if self.has_api:
            _check_api(self._api_tokens, self._api_jobs, token)
        self._token = token
        self._auth = auth
        self._hosts = ["localhost", *_host_patterns(allowed_hosts)]
        self.read_only = read_only
        self.uses_token = token is not None
        self.has_async_auth = inspect.iscoroutinefunction(auth)

    def check_host(self, request: Request) -> None:
        """Reject unknown host names. This prevents DNS rebinding, which cannot use an address."""
        if "host" not in request.headers:
            text = "The request has no Host header. Configure the client or proxy to send one."
            raise HTTPException(HTTPStatus.BAD_REQUEST, text)
        match = _HOST.fullmatch(request.headers["host"].lower())
        name = "" if match is None else match[1] or match[2]
        if not (name and (_is_ip(name) or any(fnmatchcase(name, each) for each in self._hosts))):
            raise HTTPException(
                HTTPStatus.BAD_REQUEST,
                f"The host name {short_repr(name)} is not allowed. "
                "Add it to allowed_hosts, or pass --allow-host to embedq web.",
            )

    def is_token(self, candidate: str) -> bool:
        """Return whether `candidate` is the access token."""
        return self._token is not None and _equal(candidate.strip(), self._token)

    def _has_bearer_token(self, request: Request) -> bool:
        return self.is_token(_bearer_token(request))

    def has_api_token(self, request: Request) -> bool:
        """Return whether the request's Bearer token is one of the API tokens."""
        candidate = _bearer_token(request)
        return any(_equal(candidate, each) for each in self._api_tokens)

    def exposes(self, job: str) -> bool:
        """Return whether the API may access the job with this name."""
        return bool(job) and any(fnmatchcase(job, each) for each in self._api_jobs)

    def session_of(self, request: Request) -> Session | None:
        """Return the browser's session, if it is signed by the current token and has not expired.

        It grants access only if it was not signed out; see `SignOuts`.
        """
        cookie = request.cookies.get(session_cookie(request), "")
        session_id = cookie.partition(".")[0]
        if not (self.uses_token and _equal(cookie, self._signed(session_id))):
            return None
        issued = int(session_id.partition("-")[0])
        return Session(session_id, issued) if issued >= oldest_valid_session() else None

    def _signed(self, session_id: str) -> str:
        key = (self._token or "").encode()
        text = f"embedq session {session_id}".encode()
        return f"{session_id}.{hmac.new(key, text, 'sha256').hexdigest()}"

    def start_session(self, request: Request, response: Response) -> None:
        """Sign the browser in. The cookie is derived from the token but does not contain it."""
        cookie = self._signed(f"{int(SystemClock().time())}-{secrets.token_hex(16)}")
        set_cookie(request, response, session_cookie(request), cookie)

    async def authenticate(self, request: Request) -> bool | Response:
        """Return whether a request without a session is allowed, or the response of `auth`."""
        if self._auth == "none" or self._has_bearer_token(request):
            return True
        if self._auth is None:
            return False
        result: object = await run_blocking(request, partial(self._auth, request))
        if inspect.isawaitable(result):
            result = await result
        return result if isinstance(result, Response) else result is True

    def check_csrf(self, request: Request, form: Mapping[str, str]) -> None:
        """Reject a POST request that did not come from a dashboard page or a Bearer client."""
        host = request.headers["host"].lower()
        # A proxy may terminate TLS, and may add the default port, which browsers omit.
        origins = [None, f"https://{host}", f"https://{host.removesuffix(':443')}"]
        if request.scope["scheme"] == "http":
            origins += [f"http://{host}", f"http://{host.removesuffix(':80')}"]
        site = request.headers.get("sec-fetch-site", "none")
        if request.headers.get("origin") not in origins or site not in {"same-origin", "none"}:
            raise HTTPException(
                HTTPStatus.FORBIDDEN,
                "The request came from another origin. "
                "If the dashboard is behind a proxy, configure it to forward the Host header.",
            )
        cookie = request.cookies.get(CSRF_COOKIE)
        if not (
            self._has_bearer_token(request) or (cookie and _equal(form.get("csrf", ""), cookie))
        ):
            raise HTTPException(
                HTTPStatus.FORBIDDEN,
                "The CSRF token is missing or incorrect. Reload the page and try again.",
            )


def oldest_valid_session() -> int:
    """Return the earliest `Session.issued` that has not expired."""
    return int(SystemClock().time()) - _SESSION_S + 1


async def run_blocking(request: Request, function: Callable[[], T]) -> T:
    """Call a blocking function, in a thread if the request runs on an event loop."""
    return function() if BLOCKING in request.scope else await run_in_threadpool(function)


def csrf_token(request: Request) -> str:
    """Return the browser's CSRF token, or a new one."""
    cookie = request.cookies.get(CSRF_COOKIE, "")
    return cookie if re.fullmatch("[0-9a-f]{32}", cookie) else secrets.token_hex(16)


def url_prefix(request: Request) -> str:
    """Return the path at which the dashboard is mounted, without a trailing slash."""
    return quote(str(request.scope.get("root_path", "")).rstrip("/"))


def session_cookie(request: Request) -> str:
    """Return the cookie name. It includes the port, because all ports of a host share cookies."""
    match = _HOST.fullmatch(request.headers.get("host", "").lower())
    return f"embedq_session_{match[3]}" if match and match[3] else "embedq_session"


def set_cookie(request: Request, response: Response, name: str, value: str) -> None:
    """Set a cookie for the dashboard's path, or delete it if `value` is empty."""
    response.set_cookie(
        name,
        value,
        max_age=None if value else 0,
        path=url_prefix(request) or "/",
        secure=request.scope["scheme"] == "https",
        httponly=True,
        samesite="lax",
    )


async def read_body(request: Request) -> bytes:
    """Return a request body of at most `FORM_BYTES`. Refuse one that the server has dropped."""
    body = bytearray()
    async for chunk in request.stream():
        body += chunk
        if len(body) > FORM_BYTES:
            raise HTTPException(413, f"The body exceeds the limit of {FORM_BYTES:,} bytes.")
    if not body and _offers_upgrade_with_body(request.headers):
        raise HTTPException(
            HTTPStatus.BAD_REQUEST,
            "The request announces a body, but none arrived: some servers drop the body of a "
            "request with an Upgrade header. Send it with Content-Length and without Upgrade "
            "(in Java, use HttpClient.Version.HTTP_1_1), or start uvicorn with --http h11.",
        )
    return bytes(body)


def _offers_upgrade_with_body(headers: Headers) -> bool:
    """Return whether uvicorn with httptools drops a body that follows these headers."""
    options = ",".join(headers.getlist("connection") + headers.getlist("proxy-connection"))
    has_body = "transfer-encoding" in headers or headers.get("content-length", "").strip("0 \t")
    return bool(has_body) and any(headers.getlist("upgrade")) and "upgrade" in options.lower()


async def read_form(request: Request) -> dict[str, str]:
    """Parse a URL-encoded request body of limited size."""
    body = await read_body(request)
    try:
        return dict(
            parse_qsl(body.decode(), keep_blank_values=True, errors="strict", max_num_fields=20)
        )
    except ValueError as error:
        text = "The request body must be a URL-encoded form in UTF-8."
        raise HTTPException(HTTPStatus.BAD_REQUEST, text) from error


def _bearer_token(request: Request) -> str:
    scheme, _, value = request.headers.get("authorization", "").partition(" ")
    return value.strip() if scheme.lower() == "bearer" else ""


def _equal(first: str, second: str) -> bool:
    return hmac.compare_digest(first.encode(), second.encode())


@lru_cache(maxsize=16)
def _is_ip(name: str) -> bool:
    try:
        ipaddress.ip_address(name)
    except ValueError:
        return False
    return True


def _check_authentication(token: object, auth: object) -> None:
    if token is None and auth is None:
        raise InvalidOption(
            "the dashboard requires authentication, but neither token nor auth was given",
            hint='pass token="...", auth=function, or auth="none" if middleware protects it',
            argument="auth",
        )
    if token is not None:
        _check_token(token, "token")
    if not (auth is None or callable(auth) or (auth == "none" and token is None)):
        hint = "pass a shared secret as token="
        raise invalid_value("auth", auth, 'a function, or "none" without a token', hint)


def _check_token(token: object, argument: str) -> None:
    if not (isinstance(token, str) and re.fullmatch("[!-~]+", token)):
        raise InvalidOption(
            f"{argument} must be a non-empty string of ASCII characters without spaces",
            hint="generate one with secrets.token_urlsafe()",
            argument=argument,
        )


def _check_api(tokens: list[str], jobs: list[object], dashboard_token: str | None) -> None:
    for each in tokens or [""]:
        _check_token(each, "api_token")
    if dashboard_token in tokens:
        message = "api_token must differ from token, which opens the whole dashboard"
        raise InvalidOption(message, hint="generate a separate token", argument="api_token")
    if not jobs or not all(isinstance(each, str) and each for each in jobs):
        raise InvalidOption(
            "api_token requires api_jobs, a list of the job names that the API may access",
            hint='pass api_jobs=["shop.*"], or --api-jobs "shop.*" to embedq web',
            argument="api_jobs",
        )
    for argument, values in (("api_token", tokens), ("api_jobs", jobs)):
        if any("," in str(each) for each in values):
            hint = "to pass several values, use a list, or repeat the command's option"
            raise InvalidOption(f"{argument} must have no comma", hint=hint, argument=argument)


def _as_list(value: Any) -> list[Any]:  # noqa: ANN401
    is_collection = isinstance(value, Iterable) and not isinstance(value, str)
    return list(value) if is_collection else [] if value is None else [value]


def _host_patterns(hosts: Iterable[str]) -> list[str]:
    if isinstance(hosts, str):
        hosts = [hosts]
    patterns = [str(each).lower() for each in hosts]
    for pattern in patterns:
        if not re.fullmatch(r"\*|(\*\.)?[a-z0-9_-][a-z0-9._-]*", pattern) and not _is_ip(pattern):
            raise InvalidOption(
                f"allowed host {short_repr(pattern)} is not a host name",
                hint='omit the scheme and port, as in "queues.example.org" or "*.example.org"',
                argument="allowed_hosts",
            )
    return patterns
