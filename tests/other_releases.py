"""An application in a subprocess that runs another release of embedq, for the tests of refusal."""

import json
import os
import subprocess
import sys
from contextlib import ExitStack, contextmanager

import pytest

from embedq import __version__
from embedq.ipc.same_release import UNNAMED
from embedq.support.database_url import is_postgres_url
from tests.processes import TIMEOUT_S, kill, line_of

RELEASED = "0.10.0"
_MAJOR, _MINOR = map(int, __version__.split(".")[:2])
#: The current code under other version numbers.
NEXT, PATCH = f"{_MAJOR}.{_MINOR + 1}.0", f"{_MAJOR}.{_MINOR}.7"

_PROGRAM = """
import json, sys, types

if sys.argv[1]:
    sys.modules["embedq.version"] = types.ModuleType("embedq.version")
    sys.modules["embedq.version"].__version__ = sys.argv[1]
import embedq

for line in sys.stdin:
    try:
        exec(json.loads(line))
    except embedq.EmbedqError as error:
        print(json.dumps([type(error).__name__, str(error)]), flush=True)
    else:
        print("null", flush=True)
"""


def shown_release(location):
    """Return how errors name 0.10.0, whose host records its release only beside a file."""
    return UNNAMED if is_postgres_url(str(location)) else RELEASED


class Application:
    """A process that executes statements. `broker` is its broker."""

    def __init__(self, process):
        self.process = process

    def attempt(self, code):
        """Return the class name and the text of the error that `code` raises, or None."""
        print(json.dumps(code), file=self.process.stdin, flush=True)
        return json.loads(line_of(self.process))

    def execute(self, code):
        assert self.attempt(code) is None

    def stop(self):
        self.execute("broker.stop()")
        self.process.stdin.close()
        assert self.process.wait(TIMEOUT_S) == 0

    def kill(self):
        kill(self.process)
        self.process.wait(TIMEOUT_S)


@contextmanager
def _application(release, env, folder):
    command = [sys.executable, "-c", _PROGRAM, "" if release == RELEASED else release]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen(
        command, env=env, cwd=folder, start_new_session=True, **pipes
    ) as process:
        try:
            yield Application(process)
        finally:
            kill(process)


@pytest.fixture
def location(request, storage, path):
    """The path or URL of a store that does not exist yet, so that any release can create it."""
    return request.getfixturevalue("postgres_url") if storage.is_postgres else path


@pytest.fixture
def application(release_envs, tmp_path):
    """Starts an `Application` of a release, with an unopened broker."""
    with ExitStack() as stack:

        def start(release, location, **options):
            path = {"PYTHONPATH": release_envs[RELEASED]["PYTHONPATH"]}
            env = {**os.environ, **(path if release == RELEASED else {})}
            started = stack.enter_context(_application(release, env, tmp_path))
            started.execute(f"assert embedq.__version__ == {release!r}")
            started.execute(f"broker = embedq.Broker({str(location)!r}, **{options!r})")
            return started

        yield start


@pytest.fixture
def other_host(application):
    """Starts a host whose queue "orders" has the message "backlog"."""

    def start(release, location, **options):
        host = application(release, location, **options)
        host.execute("broker.start(); broker.queue('orders').put('backlog')")
        host.execute("broker.wait_until_served()")
        return host

    return start
