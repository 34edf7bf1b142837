"""A web process and two workers on PostgreSQL are replaced one at a time, while jobs run."""

import os
import shutil
import subprocess
import sys
from collections import Counter
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.app.postgres_cluster import execute
from tests.polling import wait_until
from tests.processes import PYTHONPATH, TIMEOUT_S, kill

pytestmark = [pytest.mark.reliability, pytest.mark.slow]

APPLICATION = Path(__file__).with_name("deployed_app.py")
WEB, WORKER = ["deployed_app.py"], ["-m", "embedq", "run", "deployed_app:broker"]


class Deployment:
    """Processes that each have a new runtime directory, like containers."""

    def __init__(self, stack, folder, settings):
        self._stack, self._folder, self._settings = stack, folder, settings
        self.log = folder / "log"
        (folder / "journal").touch()
        shutil.copy(APPLICATION, folder)

    def start(self, arguments, version):
        """Start a process, and wait until it has enqueued or run a job."""
        disk = self._stack.enter_context(TemporaryDirectory())
        variables = {"PYTHONPATH": PYTHONPATH, "APP_VERSION": version, "XDG_RUNTIME_DIR": disk}
        with self.log.open("a") as log:
            process = subprocess.Popen(
                [sys.executable, *arguments],
                cwd=self._folder,
                env=os.environ | self._settings | variables,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self._stack.enter_context(process)
        self._stack.callback(kill, process)
        self.wait_for_work(process)
        return process

    def stop(self, process):
        process.terminate()
        assert process.wait(TIMEOUT_S) == 0, self.log.read_text()

    def entries(self):
        lines = (self._folder / "journal").read_text().split("\n")[:-1]
        return [line.split(maxsplit=3) for line in lines]

    def events(self, name):
        """Return the tag and the detail of each entry of an event."""
        return [(tag, detail) for _, event, tag, detail in self.entries() if event == name]

    def wait_for_work(self, *processes):
        start = len(self.entries())

        def have_worked():
            assert all(each.poll() is None for each in processes), self.log.read_text()
            active = {int(pid) for pid, *_ in self.entries()[start:]}
            return active >= {each.pid for each in processes}

        wait_until(have_worked, interval=0.1)


@pytest.mark.long
@pytest.mark.timeout(300)
@pytest.mark.parametrize("route", ["database", "tcp"])
@pytest.mark.parametrize("first", ["web", "workers"])
def test_every_job_runs_once(tmp_path, postgres_url, route, first):
    settings = {"EMBEDQ_PATH": postgres_url}
    if route == "database":
        settings["EMBEDQ_ENDPOINT"] = "off"
    with ExitStack() as stack:
        deployment = Deployment(stack, tmp_path, settings)
        roles = [WEB, WORKER, WORKER]
        processes = [deployment.start(role, "1") for role in roles]
        for index in (0, 1, 2) if first == "web" else (1, 2, 0):
            old, processes[index] = processes[index], deployment.start(roles[index], "2")
            deployment.stop(old)
            deployment.wait_for_work(*processes)
        web, *workers = processes
        deployment.stop(web)
        confirmed = dict(deployment.events("confirmed"))
        wait_until(lambda: dict(deployment.events("ran")).keys() >= set(confirmed), interval=0.1)
        for worker in workers:
            deployment.stop(worker)
    assert set(confirmed.values()) == {"1", "2"}, "both versions must have enqueued"
    assert Counter(deployment.events("ran")) == Counter((tag, "1") for tag in confirmed)
    assert execute(postgres_url, "SELECT count(*) FROM dead") == [(0,)]
    assert "Traceback" not in deployment.log.read_text()
