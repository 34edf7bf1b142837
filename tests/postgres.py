"""A private PostgreSQL server that listens only on a Unix socket."""

import os
import pwd
import shutil
import signal
import subprocess
import tempfile
from itertools import count
from pathlib import Path

from tests.polling import wait_until
from tests.processes import TIMEOUT_S, run


def find_programs():
    """Return the directory of the server programs, or None. Debian keeps them outside PATH."""
    if initdb := shutil.which("initdb"):
        return Path(initdb).resolve().parent
    found = Path("/usr/lib/postgresql").glob("*/bin/initdb")
    newest = max(found, key=lambda each: float(each.parts[-3]), default=None)
    return newest and newest.parent


class Server:
    """A server in a temporary directory. PostgreSQL refuses root, so root runs it as nobody."""

    def __init__(self, programs):
        self._programs = programs
        self._numbers = count(1)
        self._process = None
        self.folder = Path(tempfile.mkdtemp(prefix="embedq-pg-", dir="/tmp"))
        self._options = {"cwd": self.folder}
        if os.geteuid() == 0:
            user = pwd.getpwnam("nobody")
            os.chown(self.folder, user.pw_uid, user.pw_gid)
            self._options |= {"user": user.pw_uid, "group": user.pw_gid, "extra_groups": []}

    def __enter__(self):
        try:
            command = [self._programs / "initdb", "-D", "data", "-U", "test", "-A", "trust"]
            options = ["--no-sync", "--no-locale", "-E", "UTF8"]
            done = run([*command, *options], capture_output=True, text=True, **self._options)
            assert done.returncode == 0, done.stderr
            self.start()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_):
        self.crash()
        shutil.rmtree(self.folder)

    def start(self):
        command = [self._programs / "postgres", "-D", "data", "-h", "", "-k", self.folder]
        with (self.folder / "log").open("a") as log:
            self._process = subprocess.Popen([*command, "-p", "5432"], stderr=log, **self._options)
        wait_until(self._accepts_connections)

    def _accepts_connections(self):
        import psycopg

        assert self._process.poll() is None, (self.folder / "log").read_text()
        try:
            psycopg.connect(self.url("postgres")).close()
        except psycopg.OperationalError:
            return False
        return True

    def crash(self):
        """Stop without a checkpoint, so that the next start has to recover."""
        if self._process is not None:
            self._process.send_signal(signal.SIGQUIT)
            self._process.wait(TIMEOUT_S)
            self._process = None

    def url(self, database):
        return f"postgresql://test@/{database}?host={self.folder}&port=5432"

    def create_database(self):
        """Return the URL of a new, empty database."""
        import psycopg

        name = f"test{next(self._numbers)}"
        with psycopg.connect(self.url("postgres"), autocommit=True) as connection:
            connection.execute(f"CREATE DATABASE {name}")
        return self.url(name)
