"""A real nginx on the port of a test."""

import shutil
from contextlib import contextmanager

import pytest

from tests.app.web_server import run_server

# `run_server` chooses the port, which nginx reads only from its configuration file.
LAUNCH = 'sed "s/LISTEN/$1/" template > nginx.conf; exec "$0" -p "$PWD" -c nginx.conf -e stderr'
CONFIG = """
daemon off;
master_process off;
pid nginx.pid;
events {}
http {
    access_log off;
    client_max_body_size 2m;
    client_body_temp_path body;
    proxy_temp_path proxy;
    fastcgi_temp_path fastcgi;
    scgi_temp_path scgi;
    uwsgi_temp_path uwsgi;
    server { SERVER }
}
"""


@contextmanager
def run_nginx(folder, server):
    """Serve the directives of one HTTP server, and yield the port that replaces LISTEN."""
    nginx = shutil.which("nginx") or shutil.which("nginx", path="/usr/sbin")
    if nginx is None:
        pytest.skip("nginx is not installed")
    (folder / "template").write_text(CONFIG.replace("SERVER", server))
    with run_server(folder, ["/bin/sh", "-c", LAUNCH, nginx, "PORT"]) as (_, port):
        yield port
