"""The dashboard's ASGI application: routing, access checks and error pages."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import cache, partial
from hashlib import sha256
from http import HTTPStatus
from importlib.resources import files
from typing import Final

from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect, Request
from starlette.responses import JSONResponse, PlainTextResponse, RedirectResponse, Response
from starlette.routing import Route, Router
from starlette.types import Receive, Scope, Send

from embedq import errors
from embedq.access.view import reusing_connections
from embedq.app.broker import Broker
from embedq.support.preloading import load_runtime_modules
from embedq.web import security
from embedq.web.api import PREFIX, JobApi
from embedq.web.context import Context, SharedState
from embedq.web.declarations import Declarations
from embedq.web.sign_outs import SignOuts
from embedq.web.source import Source
from embedq.web.views import (
    dead_letters,
    history,
    job_actions,
    job_list,
    job_selection,
    jobs,
    monitoring,
    queue_actions,
    queues,
    quotas,
    schedules,
    search,
    streams,
)

View = Callable[[Context], Response]

PAGES: Final[Mapping[str, View]] = {
    "/": queues.overview,
    "/queue": queues.queue_detail,
    "/message": queues.message_detail,
    "/dead": dead_letters.group_list,
    "/dead/group": dead_letters.group_detail,
    "/dead/letter": dead_letters.letter_detail,
    "/jobs": job_list.job_list,
    "/jobs/stats": history.job_stats,
    "/job": jobs.job_detail,
    "/schedules": schedules.schedule_list,
    "/quotas": quotas.quota_list,
    "/search": search.search,
    "/streams": streams.stream_list,
    "/workers": monitoring.workers,
    "/metrics": monitoring.metrics,
}
#: The event streams that update pages.
EVENT_STREAMS: Final[Mapping[str, View]] = {"/job/events": jobs.job_changes}
#: For each action, the view that asks for confirmation (GET) and the one that performs it (POST).
ACTIONS: Final[Mapping[str, tuple[View | None, View]]] = {
    "/queue/pause": (None, queue_actions.pause),
    "/queue/resume": (None, queue_actions.resume),
    "/queue/purge": (queue_actions.confirm_purge, queue_actions.purge),
    "/message/cancel": (queue_actions.confirm_cancel, queue_actions.cancel),
    "/dead/redrive": (dead_letters.confirm, dead_letters.redrive),
    "/dead/purge": (dead_letters.confirm, dead_letters.purge),
    "/dead/edit": (dead_letters.edit_form, dead_letters.redrive_edited),
    "/jobs/run": (job_selection.confirm, job_selection.apply),
    "/jobs/redrive": (job_selection.confirm, job_selection.apply),
    "/jobs/cancel": (job_selection.confirm, job_selection.apply),
    "/jobs/cleanup": (job_selection.confirm, job_selection.apply),
    "/job/run": (None, job_actions.run_now),
    "/job/cancel": (job_actions.confirm_cancel, job_actions.cancel),
    "/job/cleanup": (job_actions.confirm_cleanup, job_actions.cancel_with_cleanup),
    "/job/signal": (job_actions.signal_form, job_actions.send_signal),
    "/schedule/run": (schedules.confirm_run, schedules.run_schedule),
    "/schedule/pause": (None, schedules.set_schedule_paused),
    "/schedule/resume": (None, schedules.set_schedule_paused),
    "/quota/set": (quotas.change_form, quotas.set_limits),
    "/quota/reset": (quotas.change_form, quotas.reset_limits),
    "/quota/hold": (quotas.change_form, quotas.hold),
    "/stream/pause": (None, streams.control),
    "/stream/resume": (None, streams.control),
    "/stream/restart": (None, streams.control),
}
_STATIC_TYPES: Final = {
    "/static/dashboard.css": "text/css",
    "/static/dashboard.js": "text/javascript",
    "/static/icon.svg": "image/svg+xml",
}
_SESSION_PATHS: Final = {"/session", "/logout"}
_NOT_FOUND: Final = "This page does not exist."


class Dashboard:
    """The ASGI application. Views are blocking functions that run in a thread pool."""

    def __init__(
        self, source: Source, policy: security.AccessPolicy, broker: Broker | None = None
    ) -> None:
        load_runtime_modules()
        self._declarations = None if broker is None else Declarations(broker)
        self.shared = SharedState(source, policy)
        self._policy = policy
        self._sign_outs = SignOuts(source, read_only=policy.read_only)
        self._api = JobApi(source, policy, broker)
        # A single route, so that no view can be reached without the access checks.
        route = Route("/{path:path}", self._handle)
        route.methods = None  # all of them, because the allowed methods depend on the path
        self._router = Router([route])

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle one ASGI connection."""
        if self._policy.has_api and scope["type"] == "http":
            path, root = scope["path"], scope.get("root_path", "").rstrip("/")
            if path.startswith(f"{root}/"):  # some servers have already removed it
                path = path.removeprefix(root)
            if path.startswith("/api/"):  # the 404 of another version names the right one
                request = Request(scope, receive)
                response = await self._api.respond(request, path.removeprefix(PREFIX))
                await response(scope, receive, send)
                return
        await self._router(scope, receive, send)

    async def _handle(self, request: Request) -> Response:
        context = Context(self.shared, request)
        try:
            if not _is_health_check_without_host(context):
                self._policy.check_host(request)
            response = await self._dispatch(context)
        except HTTPException as error:
            response = _error_page(context, error.status_code, error.detail)
            response.headers.update(error.headers or {})
        except errors.EmbedqError as error:
            response = await security.run_blocking(request, partial(_report, context, error))
        except ClientDisconnect:
            response = Response(status_code=HTTPStatus.BAD_REQUEST)
        response.headers.update(security.SECURITY_HEADERS)
        response.headers.setdefault("Cache-Control", "no-store")
        has_cookie = request.cookies.get(security.CSRF_COOKIE) == context.csrf
        if response.media_type in {"text/html", "application/json"} and not has_cookie:
            security.set_cookie(request, response, security.CSRF_COOKIE, context.csrf)
        return response

    async def _dispatch(self, context: Context) -> Response:
        request, policy = context.request, self._policy
        if request.method == "OPTIONS":
            return Response(headers={"Allow": ", ".join(_methods_of(context.path))})
        if request.method not in {"GET", "HEAD", "POST"}:
            raise _wrong_method(context.path)
        if context.path in _STATIC_TYPES:
            return _static_file(context)
        is_post = request.method == "POST"
        if is_post:
            context.params = await security.read_form(request)
            policy.check_csrf(request, context.params)
        is_api = context.path in {"/metrics", "/healthz"}
        if policy.uses_token and "token" in context.params and not is_api:
            return self._sign_in(context)
        if context.path == "/logout" and is_post:  # also while the database is unavailable
            return await security.run_blocking(request, partial(self._sign_out, context))
        return await self._serve(context, is_post=is_post)

    async def _serve(self, context: Context, *, is_post: bool) -> Response:
        """Authenticate a request that has passed the other checks, and run its view."""
        request = context.request
        allowed = await self._authenticate(context)
        context.authenticated = allowed is True
        if context.path == "/healthz":
            return await security.run_blocking(request, partial(monitoring.health, context))
        if not context.authenticated:
            return allowed if isinstance(allowed, Response) else self._deny(context)
        if context.path == "/session" and not is_post:  # see `submitText` in dashboard.js
            return JSONResponse({"csrf": context.csrf})
        view = self._view(context.path, is_post=is_post)
        return await security.run_blocking(request, partial(self._run, view, context))

    async def _authenticate(self, context: Context) -> bool | Response:
        request = context.request
        if (session := self._policy.session_of(request)) is not None:
            is_signed_out = partial(self._sign_outs.contains, session)
            try:
                context.has_session = not await security.run_blocking(request, is_signed_out)
            except errors.EmbedqError:
                # Only the error page follows. It can reload itself, and offers to sign out.
                context.authenticated = True
                context.has_session = True
                raise
        if context.has_session or self._policy.is_token(context.params.get("token", "")):
            return True
        return await self._policy.authenticate(request)

    def _run(self, view: View, context: Context) -> Response:
        if self._declarations is not None:
            self._declarations.store(context)
        if context.request.method == "POST":  # an action can open and close the database
            return view(context)
        with reusing_connections():
            return view(context)

    def _view(self, path: str, *, is_post: bool) -> View:
        if path in ACTIONS:
            if self._policy.read_only:
                raise HTTPException(HTTPStatus.FORBIDDEN, "This dashboard is read-only.")
            view = ACTIONS[path][is_post]
        elif path in _SESSION_PATHS:  # `_dispatch` has handled the allowed methods
            view = None
        elif path in PAGES:
            view = None if is_post else PAGES[path]
        elif path in EVENT_STREAMS:
            view = None if is_post else EVENT_STREAMS[path]
        else:
            raise HTTPException(HTTPStatus.NOT_FOUND, _NOT_FOUND)
        if view is None:
            raise _wrong_method(path)
        return view

    def _sign_in(self, context: Context) -> Response:
        """Exchange the token for a cookie, and remove it from the address bar."""
        if not self._policy.is_token(context.params["token"]):
            return self._deny(context)
        response = RedirectResponse(_url_after_sign_in(context), HTTPStatus.SEE_OTHER)
        self._policy.start_session(context.request, response)
        return response

    def _sign_out(self, context: Context) -> Response:
        request = context.request
        session = self._policy.session_of(request)
        if session is None or self._sign_outs.add(session):
            response = context.redirect("/")
        else:
            response = context.render("login.html", target=context.url("/"), unstored=True)
        security.set_cookie(request, response, security.session_cookie(request), "")
        return response

    def _deny(self, context: Context) -> Response:
        if not self._policy.uses_token:
            raise HTTPException(HTTPStatus.FORBIDDEN, "You do not have access to this dashboard.")
        target = _url_after_sign_in(context)
        response = context.render("login.html", HTTPStatus.UNAUTHORIZED, target=target)
        response.headers["WWW-Authenticate"] = 'Bearer realm="embedq"'
        return response


def is_route(path: str) -> bool:
    """Return whether the dashboard serves a path."""
    routes = PAGES, EVENT_STREAMS, ACTIONS, _STATIC_TYPES, _SESSION_PATHS, {"/healthz"}
    return any(path in each for each in routes)


def _methods_of(path: str) -> list[str]:
    """Return the HTTP methods of a route, or raise a 404 for another path."""
    if not is_route(path):
        raise HTTPException(HTTPStatus.NOT_FOUND, _NOT_FOUND)
    if path == "/logout" or (path in ACTIONS and ACTIONS[path][0] is None):
        return ["POST", "OPTIONS"]
    return ["GET", "HEAD", "POST", "OPTIONS"] if path in ACTIONS else ["GET", "HEAD", "OPTIONS"]


def _wrong_method(path: str) -> HTTPException:
    methods = ", ".join(_methods_of(path))
    text = f"This URL accepts only these methods: {methods}."
    return HTTPException(HTTPStatus.METHOD_NOT_ALLOWED, text, {"Allow": methods})


def _is_health_check_without_host(context: Context) -> bool:
    """HAProxy checks with HTTP/1.0. DNS rebinding needs a browser, which always sends Host."""
    request = context.request
    is_health = context.path == "/healthz" and request.method in {"GET", "HEAD"}
    return "host" not in request.headers and (is_health or request.method == "OPTIONS")


def _url_after_sign_in(context: Context) -> str:
    if context.path not in PAGES:  # an arbitrary path, such as //example.org, could be off-site
        return context.url("/")
    return context.url(context.path, **{**context.request.query_params, "token": None})


def _status_of(error: errors.EmbedqError) -> int:
    if isinstance(error, errors.UnknownMessage) or error.code.endswith("not_found"):
        return HTTPStatus.NOT_FOUND
    if isinstance(error, errors.StorageError | errors.NotRunning):
        return HTTPStatus.SERVICE_UNAVAILABLE
    if error.details.get("argument") == "path":  # a missing database, or a refused password
        return HTTPStatus.SERVICE_UNAVAILABLE
    return HTTPStatus.BAD_REQUEST


def _report(context: Context, error: errors.EmbedqError) -> Response:
    """Return the page for an error. This blocks, because the redaction rules are stored."""
    return _error_page(context, _status_of(error), context.redact(error.message), error.hint)


def _error_page(context: Context, status: int, message: str, hint: str | None = None) -> Response:
    if context.path in {"/metrics", "/healthz"}:
        return PlainTextResponse(f"{message}\n", status)
    title = HTTPStatus(status).phrase.capitalize()
    return context.render(
        "error.html", status, title=title, message=message, hint=hint, code=status
    )


@cache
def _read_static(path: str) -> tuple[bytes, str]:
    content = files("embedq.web").joinpath(path.lstrip("/")).read_bytes()
    return content, f'"{sha256(content).hexdigest()[:16]}"'


def _static_file(context: Context) -> Response:
    content, etag = _read_static(context.path)
    headers = {"ETag": etag, "Cache-Control": "no-cache"}
    if context.request.headers.get("if-none-match") == etag:
        return Response(status_code=HTTPStatus.NOT_MODIFIED, headers=headers)
    return Response(content, headers=headers, media_type=_STATIC_TYPES[context.path])
