"""The web dashboard. Requires the `web` extra."""

from __future__ import annotations

from collections.abc import Iterable
from importlib.util import find_spec
from typing import TYPE_CHECKING, Literal

from embedq.errors import MissingExtra
from embedq.support.extras import install_hint

if TYPE_CHECKING:
    from wsgiref.types import WSGIApplication

    from starlette.types import ASGIApp

    from embedq.app.broker import Broker
    from embedq.web.security import Authenticator

__all__ = ["app", "wsgi_app"]


def app(
    broker: Broker,
    *,
    token: str | None = None,
    auth: Authenticator | Literal["none"] | None = None,
    read_only: bool = False,
    allowed_hosts: Iterable[str] = (),
    api_token: str | Iterable[str] | None = None,
    api_jobs: Iterable[str] = (),
) -> ASGIApp:
    """Return the dashboard as an ASGI application that can be mounted under any prefix.

    `token`, `auth` or both must be given. The dashboard does not start or stop the broker.

    Args:
        broker: The broker to show. Its path must not be a `tcp://` address.
        token: A secret that is accepted in the sign-in form, as `?token=` and as a Bearer token.
        auth: A function or coroutine function that takes the Starlette `Request`. It returns True
            to allow the request, or a `Response` to send instead; any other value denies it.
            Pass "none" if middleware or a proxy already authenticates every request.
        read_only: Disable all actions, including those of the API.
        allowed_hosts: Host names to accept in addition to localhost and IP addresses.
            "*.example.org" matches subdomains, and "*" matches any name.
        api_token: Enables the JSON API for jobs below `/api/v1`, which accepts only this Bearer
            token, or each token of a list. Its first request opens the broker, as `enqueue` does.
        api_jobs: The names of the jobs that the API may access, with wildcards as in "shop.*".
            Required with `api_token`. A supervised stream is matched as "stream:NAME".

    Raises:
        InvalidOption: No authentication was chosen, or an argument is invalid.
        MissingExtra: The `web` extra is not installed.
    """
    require_extra()
    from embedq.web.application import Dashboard  # noqa: PLC0415
    from embedq.web.security import AccessPolicy  # noqa: PLC0415
    from embedq.web.source import BrokerSource  # noqa: PLC0415

    policy = AccessPolicy(token, auth, allowed_hosts, api_token, api_jobs, read_only=read_only)
    return Dashboard(BrokerSource(broker), policy, broker)


def wsgi_app(
    broker: Broker,
    *,
    token: str | None = None,
    auth: Authenticator | Literal["none"] | None = None,
    read_only: bool = False,
    allowed_hosts: Iterable[str] = (),
    api_token: str | Iterable[str] | None = None,
    api_jobs: Iterable[str] = (),
) -> WSGIApplication:
    """Return the dashboard as a WSGI application. Its prefix is the request's SCRIPT_NAME.

    The arguments and errors are those of `app`, except that `auth` cannot be async. It runs on the
    server's thread, and finds the WSGI environment in `request.scope["wsgi_environ"]`.
    """
    require_extra()
    from embedq.web.blocking import BlockingDashboard  # noqa: PLC0415
    from embedq.web.security import AccessPolicy  # noqa: PLC0415

    policy = AccessPolicy(token, auth, allowed_hosts, api_token, api_jobs, read_only=read_only)
    return BlockingDashboard(broker, policy)


def require_extra(*additional: str) -> None:
    """Raise MissingExtra if a package that the dashboard needs is not installed."""
    packages = ("starlette", "jinja2", "prometheus_client", *additional)
    if missing := [name for name in packages if find_spec(name) is None]:
        raise MissingExtra(
            f"the dashboard needs packages that are not installed: {', '.join(missing)}",
            hint=install_hint(missing),
            packages=missing,
        )
