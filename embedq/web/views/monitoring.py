"""The workers page, /metrics and /healthz."""

from __future__ import annotations

from contextlib import suppress
from http import HTTPStatus

from starlette.responses import PlainTextResponse, Response

from embedq.access.observer import NO_RESPONSE
from embedq.broker.monitoring.running import ProcessActivity
from embedq.errors import EmbedqError, WrongVersion
from embedq.metrics import render
from embedq.web.context import Context


def workers(context: Context) -> Response:
    """List the running jobs, consumers and listeners of all processes."""
    snapshot = context.snapshot
    found: list[ProcessActivity] = []
    if snapshot.backend is not None:
        with suppress(*NO_RESPONSE):  # the next refresh reports it
            found = snapshot.backend.admin.process_activity()
    return context.render("workers.html", activities=found)


def metrics(context: Context) -> Response:
    """Return the Prometheus metrics, or only `embedq_up 0` if PostgreSQL is unavailable."""
    path = context.source.path
    try:
        snapshot = context.snapshot
    except WrongVersion:  # `embedq_up` is 0, and the pages and /healthz have the cause
        body, content_type = render(None, path, context.source.store().stats())
    except EmbedqError:
        if not context.source.location.is_postgres:
            raise
        body, content_type = render(None, path)
    else:
        body, content_type = render(snapshot.backend, path, snapshot.stats, snapshot.processes)
    return Response(body, media_type=content_type)


def health(context: Context) -> Response:
    """Respond with 200 or 503. Only authenticated clients are told the cause.

    A broker that waits for a host of another release to exit is healthy, because a rolling
    deployment stops that host only after the new processes are ready.
    """
    starts_host = False
    try:
        starts_host = context.source.starts_host  # first, because the broker may open meanwhile
        snapshot = context.snapshot
        problem = snapshot.failure
        if snapshot.backend is None and (snapshot.unresponsive or not starts_host):
            problem = f"the host is not {'responding' if snapshot.unresponsive else 'running'}"
    except WrongVersion as error:
        problem = f"{error.message}; {error.hint}"
        if starts_host or context.source.is_started:
            return PlainTextResponse(f"ok{_details(context, problem)}\n")
    except EmbedqError as error:
        problem = error.message
    problem = context.source.start_failure or problem
    if not problem:
        return PlainTextResponse("ok\n")
    text = f"unhealthy{_details(context, problem)}\n"
    return PlainTextResponse(text, HTTPStatus.SERVICE_UNAVAILABLE)


def _details(context: Context, problem: str) -> str:
    return f": {context.redact(problem)}" if context.authenticated else ""
