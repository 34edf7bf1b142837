"""Helpers for tests in which several brokers share a PostgreSQL store."""

from itertools import count

from embedq.support.database_url import parse_url

_machines = count(1)


def execute(url, statement):
    """Run SQL in the schema of a store, and return its rows."""
    import psycopg

    parsed = parse_url(url)
    options = f"-c search_path={parsed.schema}"
    with psycopg.connect(parsed.address, autocommit=True, options=options) as connection:
        cursor = connection.execute(statement)
        return cursor.fetchall() if cursor.description else None


def on_another_machine(url):
    """Return an equivalent URL with its own runtime directory, which has no socket of a host."""
    return f"{url}&application_name=machine{next(_machines)}"


def client_location(location, route):
    """Return the path or URL for a client. On the route "database", the host has no port."""
    return location if route == "socket" else on_another_machine(location)


def epoch_of(url):
    return execute(url, "SELECT value FROM meta WHERE key='epoch'")[0][0]


def end_host_session(url):
    execute(url, "SELECT pg_terminate_backend(CAST(backend AS INTEGER)) FROM host")
