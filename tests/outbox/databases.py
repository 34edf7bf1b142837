"""The application's database in the outbox tests."""

import sqlite3
from contextlib import closing, contextmanager


class Database:
    """A SQLite file or a PostgreSQL database, given by its URL."""

    def __init__(self, url):
        self.url = url
        self.is_sqlite = url.startswith("sqlite")

    def connect(self):
        if self.is_sqlite:
            return sqlite3.connect(self.url.removeprefix("sqlite:///"), timeout=60)
        import psycopg

        return psycopg.connect(self.url)

    @contextmanager
    def transaction(self):
        with closing(self.connect()) as connection:
            yield connection
            connection.commit()

    def execute(self, statement):
        with self.transaction() as connection:
            cursor = connection.execute(statement)
            return cursor.fetchall() if cursor.description else None

    @contextmanager
    def locked(self):
        """Keep other connections from reading the outbox. SQLite must not be in WAL mode."""
        with closing(self.connect()) as connection:
            connection.execute("BEGIN EXCLUSIVE" if self.is_sqlite else "LOCK TABLE embedq_outbox")
            yield

    def rows(self):
        """Return the number of rows in the outbox."""
        return self.execute("SELECT count(*) FROM embedq_outbox")[0][0]

    def sqlalchemy_url(self, sqlite="pysqlite", postgresql="psycopg"):
        return self.url.replace(":", f"+{sqlite if self.is_sqlite else postgresql}:", 1)
