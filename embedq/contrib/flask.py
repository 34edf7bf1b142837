"""Flask integration: an application context for handlers, and the dashboard as a blueprint."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from urllib.parse import urlencode

import flask
from werkzeug.exceptions import HTTPException
from werkzeug.wrappers import Response

from embedq.app.broker import Broker
from embedq.errors import invalid_value

__all__ = ["dashboard", "init_app"]


def init_app(app: flask.Flask, broker: Broker) -> None:
    """Run the broker's handlers and hooks inside an application context of `app`.

    A later call replaces the application. It also removes the hooks that an earlier call of the
    same application factory registered. This neither opens the database nor starts the consumers.

    Args:
        app: The Flask application. The broker is stored in `app.extensions["embedq"]`.
        broker: The broker whose handlers use the application.

    Raises:
        InvalidOption: An argument has the wrong type.
    """
    for name, value, expected in (("app", app, flask.Flask), ("broker", broker, Broker)):
        if not isinstance(value, expected):
            hint = "call init_app(app, broker)"
            raise invalid_value(name, value, f"a {expected.__name__} object", hint)
    app.extensions["embedq"] = broker
    broker.consumers.hooks.init_app(app.app_context)


def dashboard(
    broker: Broker,
    *,
    auth: Callable[[], object],
    token: str | None = None,
    read_only: bool = False,
    allowed_hosts: Iterable[str] = (),
    api_token: str | Iterable[str] | None = None,
    api_jobs: Iterable[str] = (),
) -> flask.Blueprint:
    """Return the dashboard as a blueprint named "embedq". Register it with a `url_prefix`.

    Args:
        broker: The broker to show.
        auth: A function without parameters that runs in Flask's request context. It returns True
            to allow the request, or a response such as a redirect to the login page, or calls
            `abort`. Any other value denies the request.
        token: A secret that is accepted instead of the login, for example from Prometheus.
        read_only: Disable all actions.
        allowed_hosts: Host names to accept in addition to localhost and IP addresses.
        api_token: Enables the JSON API for jobs, as in `embedq.web.app`. It ignores `auth`.
        api_jobs: The names of the jobs that the API may access, such as "shop.*".

    Raises:
        InvalidOption: An argument is invalid.
        MissingExtra: The `web` extra is not installed.
    """
    from embedq.web import require_extra  # noqa: PLC0415 - the extra is optional

    require_extra()
    from embedq.web.blocking import HttpResponse, from_environ  # noqa: PLC0415
    from embedq.web.login import LoginDashboard, check_auth  # noqa: PLC0415

    check_auth(auth, 'lambda: session.get("role") == "admin"')
    mounted = LoginDashboard(
        broker, token, allowed_hosts, api_token, api_jobs, read_only=read_only
    )
    blueprint = flask.Blueprint("embedq", __name__)

    def check() -> object:
        try:
            return auth()
        except HTTPException as error:  # /healthz must still respond
            return flask.make_response(flask.current_app.handle_user_exception(error))

    @blueprint.route("/", endpoint="dashboard", methods=["GET", "POST"])
    @blueprint.route("/<path:path>", endpoint="dashboard", methods=["GET", "POST"])
    def view(path: str = "", **_prefix_arguments: object) -> Response:
        request, path = flask.request, f"/{path}"
        prefix = request.script_root + request.path.removesuffix(path)
        call = from_environ(request.environ)._replace(prefix=prefix, path=path, read=_read_body)
        response = mounted.respond(call, check, Response)
        if isinstance(response, HttpResponse):
            return flask.Response(response.body, response.status, response.headers)
        return response

    return blueprint


def _read_body(size: int) -> bytes:
    """Read the body, even if a `before_request` function has consumed the stream."""
    from embedq.web.blocking import read_fully  # noqa: PLC0415

    request = flask.request
    return (
        read_fully(request.stream.read, size)
        or request.get_data()
        or urlencode(list(request.form.items(multi=True))).encode()
    )
