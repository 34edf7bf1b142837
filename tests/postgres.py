"""A private PostgreSQL server and PgBouncer, which listen only on Unix sockets."""

import os
import re
import shutil
import signal
import subprocess
import tempfile
from contextlib import contextmanager
from itertools import count
from pathlib import Path

from tests.polling import wait_until
from tests.processes import TIMEOUT_S, run


def find_programs() -> Path | None:
    """Return the directory of the server programs, or None. Debian keeps them outside PATH."""
    if chosen := os.environ.get("EMBEDQ_TEST_POSTGRES"):
        return Path(chosen)
    if initdb := shutil.which("initdb"):
        return Path(initdb).resolve().parent
    found = Path("/usr/lib/postgresql").glob("*/bin/initdb")
    newest = max(found, key=lambda each: float(each.parts[-3]), default=None)
    return newest and newest.parent


class Server:
    """A server in a temporary directory. PostgreSQL refuses root, so root runs it as nobody.

    A server that a test suspends needs `new_session`; see `tests.processes.suspend`.
    """

    def __init__(self, programs, settings=(), *, new_session=False):
        self._programs = programs
        self._new_session = new_session
        self._settings = [f"--{each}" for each in settings]
        self._numbers = count(1)
        self._process = None
        self.folder = Path(tempfile.mkdtemp(prefix="embedq-pg-", dir="/tmp"))
        self._options = {"cwd": self.folder}
        if os.geteuid() == 0:
            import pwd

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
            self._check_version()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_):
        self.crash()
        shutil.rmtree(self.folder)

    def start(self):
        command = [self._programs / "postgres", "-D", "data", "-h", "", "-k", self.folder]
        command.append("-F")  # without fsync, which only a crash of the machine would need
        command += self._settings
        with (self.folder / "log").open("a") as log:
            self._process = subprocess.Popen(
                [*command, "-p", "5432"],
                stderr=log,
                start_new_session=self._new_session,
                **self._options,
            )
        wait_until(lambda: self._accepts_connections(self._process, self.url("postgres")))

    @property
    def pid(self):
        """The id of the process that starts all others."""
        return self._process.pid

    def _check_version(self):
        import psycopg

        if expected := os.environ.get("EMBEDQ_TEST_POSTGRES_VERSION"):
            with psycopg.connect(self.url("postgres")) as connection:
                major = connection.info.server_version // 10_000
            assert major == int(expected), (
                f"{self._programs} has PostgreSQL {major}; expected {expected}. "
                "Set EMBEDQ_TEST_POSTGRES to the directory of that version's programs"
            )

    def _accepts_connections(self, process, url):
        import psycopg

        assert process.poll() is None, (self.folder / "log").read_text()
        try:
            psycopg.connect(url).close()
        except psycopg.OperationalError:
            return False
        return True

    def crash(self):
        """Stop without a checkpoint, so that the next start has to recover."""
        if self._process is not None:
            self._process.send_signal(signal.SIGQUIT)
            self._process.wait(TIMEOUT_S)
            self._process = None

    def copy_to_standby(self):
        """Make a standby that receives no later commit."""
        command = [self._programs / "pg_basebackup", "-d", self.url("postgres"), "-D", "standby"]
        run([*command, "--no-sync", "--checkpoint=fast"], check=True, **self._options)

    def promote_standby(self):
        """Crash, and continue at the same address with the data of the standby."""
        self.crash()
        shutil.rmtree(self.folder / "data")
        data = (self.folder / "standby").rename(self.folder / "data")
        (data / "standby.signal").touch()
        self.start()
        command = [self._programs / "pg_ctl", "promote", "--silent", "-D", "data"]
        run(command, check=True, **self._options)

    def dump(self, schema):
        """Back up a schema of the database `postgres`."""
        self._run_client("pg_dump", f"--schema={schema}", "--format=custom", "--file=dump")

    def restore(self, schema):
        """Replace a schema with the last backup."""
        self._run_client("psql", "-qc", f"DROP SCHEMA {schema} CASCADE")
        self._run_client("pg_restore", "--single-transaction", "dump")

    def _run_client(self, name, *arguments):
        command = [self._programs / name, "-d", self.url("postgres"), *arguments]
        done = run(command, capture_output=True, text=True, **self._options)
        assert done.returncode == 0, done.stderr

    def url(self, database):
        return f"postgresql://test@/{database}?host={self.folder}&port=5432"

    def new_schema(self):
        """Return the URL of a store that does not exist yet."""
        return f"{self.url('postgres')}&schema=store{next(self._numbers)}"

    def create_database(self, encoding="UTF8"):
        """Return the URL of a new, empty database."""
        import psycopg

        name = f"test{next(self._numbers)}"
        with psycopg.connect(self.url("postgres"), autocommit=True) as connection:
            connection.execute(f"CREATE DATABASE {name} TEMPLATE template0 ENCODING {encoding!r}")
        return self.url(name)

    @contextmanager
    def pgbouncer(self, program, **overrides):
        """Run PgBouncer in transaction mode, and yield a function that converts a URL for it."""
        settings = {
            "unix_socket_dir": self.folder,
            "listen_port": 6432,
            "auth_type": "any",
            "pool_mode": "transaction",
            "server_round_robin": 1,
            **overrides,
        }
        version = re.findall(r"\d+", run([program, "-V"], capture_output=True, text=True).stdout)
        if (int(version[0]), int(version[1])) >= (1, 21):
            settings["max_prepared_statements"] = 0
        lines = ["[databases]", f"* = host={self.folder} port=5432 user=test", "[pgbouncer]"]
        lines += [f"{name} = {value}" for name, value in settings.items()]
        file = self.folder / "pgbouncer.ini"
        file.write_text("\n".join(lines) + "\n")
        file.chmod(0o644)

        def convert(url):
            return url.replace("port=5432", "port=6432")

        program = shutil.copy(program, self.folder)  # the server's user may not reach the original
        with (self.folder / "log").open("a") as log:
            process = subprocess.Popen([program, file], stderr=log, **self._options)
        try:
            wait_until(lambda: self._accepts_connections(process, convert(self.url("postgres"))))
            yield convert
        finally:
            process.kill()
            process.wait(TIMEOUT_S)
