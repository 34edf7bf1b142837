"""The two kinds of database, for the tests that request the `storage` fixture."""

import os
import shutil
import tempfile
from contextlib import contextmanager
from pathlib import Path

import pytest
from hypothesis import settings

from embedq.storage.database import ServerError
from embedq.storage.schema import TABLES

LONG = bool(os.environ.get("EMBEDQ_TEST_LONG"))
#: A store refuses puts on a nearly full tmpfs.
_HAS_TMPFS = Path("/dev/shm").is_dir() and shutil.disk_usage("/dev/shm").free > 512 << 20
_FOLDER = "/dev/shm" if _HAS_TMPFS else None

#: For small tables, DELETE is many times faster than TRUNCATE. If the schema named a last host but
#: not its release, the next host would first wait for `vacancy.POSTGRES_S`.
_EMPTY = (
    f"WITH {','.join(f'from_{table} AS (DELETE FROM {table})' for table in TABLES)},"
    "without_host AS (UPDATE host SET backend=NULL) "
    "SELECT setval(seqrelid,1,FALSE) FROM pg_sequence "
    "WHERE pg_table_is_visible(seqrelid)"
)


class Sqlite:
    is_postgres = False

    @contextmanager
    def database(self):
        """Yield the path of a database that does not exist yet."""
        with tempfile.TemporaryDirectory(prefix="embedq-test-", dir=_FOLDER) as folder:
            yield Path(folder, "q.db")

    @staticmethod
    def share(count):
        """Return how many of `count` random examples to run."""
        return count

    def runs(self, parent):
        """Return Hypothesis settings with this storage's share of the examples."""
        return settings(parent, max_examples=self.share(parent.max_examples))


class Postgres(Sqlite):
    """Empties and reuses one schema, which is much faster than creating one."""

    is_postgres = True

    def __init__(self, server):
        self._server = server
        self._url = self._db = None

    @contextmanager
    def database(self):
        """Yield the URL of an empty store."""
        from embedq.storage.postgres import election, schema
        from embedq.storage.postgres.connection import PostgresConnection

        try:
            is_reused = self._db is not None and election.current_host(self._db) is None
        except ServerError:  # a test has restarted the server
            is_reused = False
        if is_reused:
            self._db.execute(_EMPTY).fetchall()
        else:
            self.close()
            self._url = self._server.new_schema()
            self._db = PostgresConnection(self._url)
            schema.ensure(self._db)
        yield self._url

    def close(self):
        if self._db is not None:
            self._db.close()

    @staticmethod
    def share(count):
        return count if LONG else max(count // 4, 1)


SQLITE = Sqlite()
_MARKS = [pytest.mark.slow, pytest.mark.system]
#: The parameters of the `storage` fixture.
NAMES = ["sqlite", pytest.param("postgres", marks=_MARKS)]


def parametrize(name, examples):
    """Return a mark that runs a test with each storage's share of `examples`."""
    cases = [("sqlite", each) for each in examples]
    share = examples[: Postgres.share(len(examples))]
    cases += [pytest.param("postgres", each, marks=_MARKS) for each in share]
    return pytest.mark.parametrize(("storage", name), cases, indirect=["storage"])
