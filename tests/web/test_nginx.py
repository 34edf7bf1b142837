"""`embedq web --root-path` behind a real nginx."""

import subprocess
import sys
from contextlib import contextmanager

import httpx
import pytest

from embedq import Broker
from tests.processes import TIMEOUT_S, kill, line_of
from tests.web.harness import TOKEN, fill_every_field
from tests.web.mounts import Targets, assert_guards_hold, follow_everything
from tests.web.nginx import run_nginx

pytestmark = [pytest.mark.slow, pytest.mark.system]

SERVER = """
listen 127.0.0.1:LISTEN;
location / { return 404; }
location /queues/ {
    proxy_pass UPSTREAM;
    proxy_set_header Host $http_host;
}
"""


@contextmanager
def behind_nginx(database, *, strips_prefix):
    """Serve a database's dashboard at /queues/, and yield the URL of nginx."""
    options = ["--db", str(database), "--port", "0", "--token", TOKEN, "--root-path", "/queues/"]
    command = [sys.executable, "-m", "embedq", "web", *options]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as web:
        try:
            url = line_of(web).split()[-1]
            assert url.endswith("/queues/")
            upstream = url.removesuffix("queues/" if strips_prefix else "/queues/")
            with run_nginx(database.parent, SERVER.replace("UPSTREAM", upstream)) as port:
                yield f"http://127.0.0.1:{port}"
        finally:
            kill(web)


@pytest.mark.parametrize("strips_prefix", [False, True])
def test_sign_in_and_use_the_dashboard(path, strips_prefix):
    with (
        Broker(path, durability="normal") as broker,
        behind_nginx(path, strips_prefix=strips_prefix) as url,
        httpx.Client(base_url=url, timeout=TIMEOUT_S) as http,
    ):
        login = http.get("/queues/jobs")
        assert login.status_code == 401
        ((_, action, form),) = (each for each in Targets(login.text).requests if each[0] == "POST")
        response = http.post(action, data=form | {"token": TOKEN}, headers={"Origin": url})
        assert response.headers["location"] == "/queues/jobs"
        assert http.get("/queues/jobs").status_code == 200

        http.cookies.clear()
        assert http.get(f"/queues/?token={TOKEN}").headers["location"] == "/queues/"
        assert_guards_hold(http, "/queues", broker.queue("orders"))
        fill_every_field(broker, "näme/?", "value")
        assert "/logout" in follow_everything(http, "/queues")
        assert http.get("/queues/").status_code == 401
