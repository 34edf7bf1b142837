"""A PostgreSQL primary and its synchronous standby, each on a machine of its own."""

import shutil
import signal
from pathlib import Path

import psycopg

from tests.polling import wait_until
from tests.postgres import find_programs
from tests.processes import TIMEOUT_S
from tests.reliability.cluster.network import Machine

#: PostgreSQL refuses to run as root, which is the only user in these namespaces.
_UNPRIVILEGED = ["unshare", "--map-user=1", "--map-group=1"]
_SETTINGS = """
fsync = off
shared_buffers = 16MB
wal_keep_size = 64MB
wal_retrieve_retry_interval = 200ms
dynamic_shared_memory_type = mmap
"""
_ACCESS = """
local all admin trust
host replication admin 192.0.2.0/24 trust
host shop shop 192.0.2.0/24 scram-sha-256
"""
#: Every password starts with this text.
PASSWORD = "harness-password"


class Server:
    def __init__(self, name, number):
        self.machine = Machine(name, number)
        self.data = Path(name).resolve()
        # The path of a socket is limited in length, and this one is short wherever the data is.
        self._sockets = "/proc/1/cwd"
        self._port = 5430 + number
        self.place = f"{self.machine.address}:{self._port}"

    def _start(self, program, *words):
        return self.machine.start([*_UNPRIVILEGED, find_programs() / program, *words])

    def _run(self, program, *words):
        assert self._start(program, "-D", self.data, *words).wait(TIMEOUT_S) == 0, program

    def create(self):
        self._run("initdb", "-U", "admin", "-N", "--no-locale", "-E", "UTF8", "--wal-segsize=1")
        with (self.data / "postgresql.conf").open("a") as settings:
            settings.write(_SETTINGS)
        (self.data / "pg_hba.conf").write_text(_ACCESS)

    def copy(self, primary):
        shutil.rmtree(self.data, ignore_errors=True)
        source = f"postgresql://admin@{primary.place}"
        self._run("pg_basebackup", "-d", source, "-R", "-N", "-c", "fast", "--no-manifest")

    def start(self):
        options = ["-h", self.machine.address, "-p", str(self._port), "-k", self.data.parent]
        self._process = self._start("postgres", "-D", self.data, *options)
        wait_until(self._accepts_connections, interval=0.1)

    def _accepts_connections(self):
        assert self._process.poll() is None, f"{self.machine.name} has exited"
        try:
            return self.query("SELECT 1", database="postgres")
        except psycopg.OperationalError:
            return False

    def stop(self, number):
        """SIGINT is a fast shutdown, and SIGQUIT is a crash."""
        self._process.send_signal(number)
        self._process.wait(TIMEOUT_S)

    def kill(self):
        self.machine.signal_all(signal.SIGKILL)
        self._process.wait(TIMEOUT_S)

    def connect(self, database="shop"):
        place = {"host": self._sockets, "port": self._port, "dbname": database}
        return psycopg.connect(user="admin", autocommit=True, **place)

    def query(self, statement, database="shop"):
        with self.connect(database) as connection:
            cursor = connection.execute(statement)
            return cursor.fetchall() if cursor.description else None

    def require_standby(self, names):
        self.query(f"ALTER SYSTEM SET synchronous_standby_names='{names}'")
        self.query("SELECT pg_reload_conf()")


class Database:
    """Two servers, and a role that can only create a schema."""

    def __init__(self):
        self.primary, self.standby = Server("db1", 1), Server("db2", 2)
        self.machines = [self.primary.machine, self.standby.machine]
        self.password = PASSWORD
        self._places = f"{self.primary.place},{self.standby.place}"
        self.primary.create()
        self.primary.start()
        self.primary.query("CREATE DATABASE shop", database="postgres")
        self.primary.query(f"CREATE ROLE shop LOGIN PASSWORD '{PASSWORD}'")
        self.primary.query("GRANT CREATE ON DATABASE shop TO shop")
        self.replace_standby()

    def url(self, *, with_password=True):
        login = f"shop:{self.password}" if with_password else "shop"
        return f"postgresql://{login}@{self._places}/shop"

    def rotate_password(self):
        self.password += "1"
        self.primary.query(f"ALTER ROLE shop PASSWORD '{self.password}'")

    def replace_standby(self):
        self.standby.copy(self.primary)
        self.standby.start()
        self.primary.require_standby("*")
        self.wait_for_standby()

    def wait_for_standby(self):
        query = "SELECT 1 FROM pg_stat_replication WHERE sync_state='sync'"
        wait_until(lambda: self.primary.query(query), interval=0.1)
        self.primary.query("COMMENT ON DATABASE shop IS 'replicated'")  # waits for the standby

    def promote(self):
        """Make the standby the primary. It commits alone until `replace_standby` is called."""
        self.primary, self.standby = self.standby, self.primary
        self.primary.require_standby("")
        assert self.primary.query("SELECT pg_promote()") == [(True,)]
