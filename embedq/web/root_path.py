"""Serve the dashboard under the path prefix of a reverse proxy."""

from __future__ import annotations

import re

from starlette.types import ASGIApp, Receive, Scope, Send

from embedq.errors import InvalidOption, short_repr
from embedq.web.api import PREFIX
from embedq.web.application import is_route


def parse_root_path(text: str) -> str:
    """Return the prefix without a trailing slash, or raise InvalidOption."""
    prefix = text.removesuffix("/")
    if not re.fullmatch(r"(/(?!\.\.?(/|$))[\w.~@+-]+)*", prefix):
        raise InvalidOption(
            "--root-path must be a URL path that starts with / and has only letters, digits and "
            f"the characters ._~@+- between slashes, got {short_repr(text)}",
            hint="for example, --root-path /queues",
            argument="root_path",
        )
    return prefix


def with_root_path(app: ASGIApp, prefix: str) -> ASGIApp:
    """Mount `app` at `prefix`, whether or not the proxy strips the prefix from requests."""

    async def mounted(scope: Scope, receive: Receive, send: Send) -> None:
        path = scope["path"]
        # A prefix such as /dead is also the start of a route, so routes are checked first.
        is_api = path.startswith(f"{PREFIX}/") and not prefix.startswith(PREFIX)
        if is_api or is_route(path) or not f"{path}/".startswith(f"{prefix}/"):
            path = prefix + path
        elif path == prefix:
            path += "/"
        await app({**scope, "root_path": prefix, "path": path}, receive, send)

    return mounted if prefix else app
