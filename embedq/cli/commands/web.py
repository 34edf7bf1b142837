"""The `embedq web` command."""

from __future__ import annotations

import secrets
from contextlib import closing
from functools import partial
from typing import Final
from urllib.parse import urlencode

import click

from embedq.cli import database, output
from embedq.cli.options import GlobalOptions, with_global_options
from embedq.errors import InvalidOption
from embedq.web import require_extra

_MIN_NETWORK_TOKEN: Final = 16


@click.command()
@click.option(
    "--host", default="127.0.0.1", show_default=True, metavar="ADDRESS", help="Address to bind."
)
@click.option(
    "--port",
    type=click.IntRange(0, 65535),
    default=8080,
    show_default=True,
    metavar="PORT",
    help="Port to bind; 0 selects a free one.",
)
@click.option(
    "--token",
    envvar="EMBEDQ_WEB_TOKEN",
    help="The access token. Default: EMBEDQ_WEB_TOKEN, or a random token.",
)
@click.option(
    "--api-token",
    "api_tokens",
    envvar="EMBEDQ_WEB_API_TOKEN",
    multiple=True,
    metavar="TOKEN",
    help="Serve the JSON API for jobs with this token. Repeatable. Default: the space-separated "
    "tokens in EMBEDQ_WEB_API_TOKEN, which other users cannot see in the process list.",
)
@click.option(
    "--api-jobs",
    multiple=True,
    metavar="PATTERN",
    help='Let the API access the jobs whose names match, such as "shop.*". Repeatable.',
)
@click.option(
    "--root-path",
    default="",
    metavar="PATH",
    help="The URL prefix at which a reverse proxy serves the dashboard, such as /queues.",
)
@click.option("--read-only", is_flag=True, help="Disable all actions.")
@click.option(
    "--allow-host",
    "allowed_hosts",
    multiple=True,
    metavar="NAME",
    help="Accept this host name in addition to localhost and IP addresses. Repeatable.",
)
@click.option(
    "--redact",
    "patterns",
    multiple=True,
    metavar="REGEX",
    help="Hide matching text, in addition to the configured redact patterns. Repeatable.",
)
@with_global_options
def web(
    common: GlobalOptions,
    *,
    host: str,
    port: int,
    token: str | None,
    api_tokens: tuple[str, ...],
    api_jobs: tuple[str, ...],
    root_path: str,
    read_only: bool,
    allowed_hosts: tuple[str, ...],
    patterns: tuple[str, ...],
) -> None:
    """Serve the web dashboard, /metrics and /healthz until interrupted.

    The application does not have to be running. Open the printed URL, or send the token in an
    "Authorization: Bearer" header. Requires starlette, uvicorn, jinja2 and prometheus-client.
    """
    require_extra("uvicorn")
    from embedq.broker.redaction.redaction import Patterns  # noqa: PLC0415
    from embedq.net.config import is_loopback  # noqa: PLC0415
    from embedq.web import application, security, server, source  # noqa: PLC0415
    from embedq.web.root_path import parse_root_path  # noqa: PLC0415

    prefix = parse_root_path(root_path)
    if not host:  # an empty address would bind all interfaces
        raise InvalidOption("--host must not be empty", hint="omit it to listen on 127.0.0.1")
    if api_jobs and not api_tokens:
        raise click.UsageError("--api-jobs requires EMBEDQ_WEB_API_TOKEN or --api-token")
    secret = secrets.token_urlsafe(24) if token is None else token
    policy = security.AccessPolicy(
        secret, None, [host, *allowed_hosts], api_tokens or None, api_jobs, read_only=read_only
    )
    if not is_loopback(host):
        _check_network_access(host, min([secret, *api_tokens], key=len))
    settings = database.load_settings(common)
    opened = source.FileSource(
        database.existing_path(common),
        partial(database.open_backend, common),
        database.redact_setting(settings),
        settings.redact_args,
        Patterns(patterns, "--redact") if patterns else None,
    )
    with closing(opened), server.bind(host, port) as listener:
        name = {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(host, host)  # noqa: S104
        address = f"{f'[{name}]' if ':' in name else name}:{listener.getsockname()[1]}"
        url = f"http://{address}{prefix}/"
        if token is None:  # a configured token is long-lived, so keep it out of service logs
            url += f"?{urlencode({'token': secret})}"
        dashboard = application.Dashboard(opened, policy)
        server.serve(dashboard, listener, partial(_announce, common, url), prefix)


def _check_network_access(host: str, token: str) -> None:
    if len(token) < _MIN_NETWORK_TOKEN:
        raise InvalidOption(
            f"--host {host} is reachable from other machines, so each token must have at least "
            f"{_MIN_NETWORK_TOKEN} characters, got {len(token)}",
            hint="use a longer token, or omit --token to generate one for the dashboard",
            argument="token",
        )
    click.echo("warning: HTTP traffic is not encrypted; use a TLS proxy or SSH tunnel", err=True)


def _announce(common: GlobalOptions, url: str) -> None:
    text = f"dashboard: {url}\npress Ctrl-C to stop"
    output.print_result({"url": url}, text, as_json=common.json)
    output.flush()
