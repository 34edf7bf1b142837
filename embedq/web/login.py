"""The dashboard behind the login of a web framework."""

from __future__ import annotations

from collections.abc import Callable
from http import HTTPStatus
from typing import Any, Final, TypeVar

from starlette.requests import Request

from embedq.app.broker import Broker
from embedq.errors import invalid_value
from embedq.web.blocking import BlockingDashboard, HttpRequest, HttpResponse
from embedq.web.security import AccessPolicy
from embedq.workers.consumer.signature import is_async

ResponseT = TypeVar("ResponseT")

_CHECK: Final = "embedq.check"


class LoginDashboard:
    """A dashboard that accepts its token or the framework's login. Thread-safe."""

    def __init__(self, broker: Broker, token: str | None, *args: Any, **options: Any) -> None:  # noqa: ANN401
        policy = AccessPolicy(token, _authenticate, *args, **options)
        self._dashboard = BlockingDashboard(broker, policy)

    def respond(
        self, request: HttpRequest, auth: Callable[[], object], response_type: type[ResponseT]
    ) -> HttpResponse | ResponseT:
        """Return the dashboard's response, or the framework's response with which `auth` denied.

        `auth` is not called for static files or if the request has the token. Only True allows.
        """
        result: object = None

        def check() -> bool:
            nonlocal result
            result = auth()
            return result is True

        response = self._dashboard.respond(
            request._replace(extra={**request.extra, _CHECK: check})
        )
        denied = response.status in {HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN}
        return result if denied and isinstance(result, response_type) else response


def _authenticate(request: Request) -> bool:
    return bool(request.scope[_CHECK]())


def check_auth(auth: object, example: str) -> None:
    """Raise InvalidOption unless `auth` is a plain function."""
    if not callable(auth) or is_async(auth):
        hint = f"for example, auth={example}"
        raise invalid_value("auth", auth, "a function that is not async", hint)
