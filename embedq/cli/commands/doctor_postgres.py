"""The checks of `embedq doctor` that replace the file checks for a PostgreSQL store."""

from __future__ import annotations

from collections.abc import Iterator

from embedq.access.view import StoreView
from embedq.cli.formatting import size
from embedq.errors import EmbedqError, NoHost, WrongVersion
from embedq.ipc.published_host import why_no_host
from embedq.ipc.routes import DATABASE
from embedq.ipc.runtime_dir import find_host
from embedq.storage.inspect import Finding, Severity
from embedq.storage.postgres.inspect import check_server


def check_postgres(
    view: StoreView, facts: list[tuple[str, str]], *, has_host: bool
) -> Iterator[Finding]:
    """Yield findings about the server and the host, and append to `facts`."""
    report = view.read(check_server)
    facts.append(("database", f"{view.store.path}, {size(report.size_bytes)}"))
    facts.append(("PostgreSQL", report.version))
    yield from report.findings
    if not has_host:
        return
    problem: EmbedqError = why_no_host(view.store.path)
    if problem.details.get("unbound"):
        raise problem
    try:
        with view.host() as backend:
            host = None if backend is None else find_host(view.store.path)
            route = getattr(backend, "route", "")
    except (NoHost, WrongVersion) as error:
        problem = error
    else:
        if host is not None:
            facts.append(("host reachable", f"yes, {_describe_route(route, host.endpoint)}"))
            return
        problem = why_no_host(view.store.path)
    facts.append(("host reachable", "no"))
    yield Finding(Severity.WARNING, problem.message, problem.hint or "")


def _describe_route(route: str, endpoint: str) -> str:
    if route != DATABASE.name:
        return f"at {endpoint}"
    reason = f"no response from {endpoint}" if endpoint else "it has no TCP endpoint"
    return f"through PostgreSQL ({reason})"
