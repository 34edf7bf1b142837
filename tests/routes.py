"""The parameters of the `route` fixture: how the clients of a test reach its host."""

import pytest

MARKS = [pytest.mark.slow, pytest.mark.system]
#: The route through PostgreSQL.
DATABASE = pytest.param("database", marks=MARKS)
NAMES = ["socket", DATABASE]

#: For a test that depends on ZeroMQ, a progress table or a database file.
socket_only = pytest.mark.parametrize("route", ["socket"])
#: For a test that requests `host_path`. It also reaches PostgreSQL with TLS and through a pooler.
every_connection = pytest.mark.parametrize(
    ("route", "host_path"),
    [
        pytest.param("socket", None, id="socket"),
        pytest.param("database", None, marks=MARKS, id="database"),
        pytest.param("database", "tls", marks=MARKS, id="database-tls"),
        pytest.param("database", "pgbouncer", marks=MARKS, id="database-pgbouncer"),
    ],
    indirect=True,
)
#: For a test that also requests `storage` or `location`.
every_store_and_route = pytest.mark.parametrize(
    ("storage", "route"),
    [
        ("sqlite", "socket"),
        pytest.param("postgres", "socket", marks=MARKS),
        pytest.param("postgres", "database", marks=MARKS),
    ],
    indirect=True,
)
