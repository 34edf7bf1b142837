"""A PostgreSQL store that cannot be used gives an error with the cause and the remedy."""

import shutil
import sys
from functools import partial

import pytest

from embedq import Broker
from embedq.errors import (
    InvalidOption,
    KeyRefused,
    MissingExtra,
    NoHost,
    NotAnEmbedqFile,
    SchemaTooNew,
    StoreBusy,
    StoreFailed,
)
from embedq.ipc import published_host
from embedq.ipc.cipher import require_aes_siv
from embedq.ipc.keys import pair_of
from embedq.node import roles
from embedq.support.database_url import parse_url
from tests.app.postgres_cluster import execute, on_another_machine
from tests.ipc.tcp import free_port
from tests.processes import TIMEOUT_S

every_role = pytest.mark.parametrize("role", ["auto", "host", "client"])


def error_of(kind, url, **options):
    with pytest.raises(kind) as caught, Broker(url, **options):
        pass
    assert "s3cret" not in f"{caught.value} {caught.value!r} {caught.value.__cause__}"
    return caught.value


@pytest.fixture(scope="session")
def role_url(postgres):
    """The URL of a role without privileges, whose password is `s3cret`."""
    url = postgres.url("postgres")
    execute(url, "CREATE ROLE limited LOGIN PASSWORD 's3cret'")
    rules = postgres.folder / "data" / "pg_hba.conf"
    rules.write_text(f"local all limited scram-sha-256\n{rules.read_text()}")
    execute(url, "SELECT pg_reload_conf()")
    return url.replace("test@", "limited:s3cret@")


@every_role
def test_wrong_password(role_url, role):
    url = role_url.replace("s3cret", "s3cret2") + "&schema=wrong_password"
    assert "password authentication failed" in error_of(InvalidOption, url, role=role).message


@every_role
def test_missing_database(postgres, role):
    error = error_of(InvalidOption, postgres.url("missing"), role=role)
    assert 'database "missing" does not exist' in error.message


def test_role_without_create_needs_a_schema_of_its_own(postgres, role_url):
    url = f"{role_url}&schema=granted"
    assert "CREATE SCHEMA granted AUTHORIZATION limited" in error_of(StoreFailed, url).hint
    execute(postgres.url("postgres"), "CREATE SCHEMA granted AUTHORIZATION limited")
    with Broker(url) as broker:
        broker.queue("q").put(b"x")


@every_role
def test_role_without_access_to_the_schema(postgres_url, role_url, role):
    with Broker(postgres_url):
        url = f"{role_url}&schema={postgres_url.rpartition('=')[2]}"
        assert "permission denied" in error_of(StoreFailed, url, role=role).message


def test_role_at_its_connection_limit(postgres):
    url = postgres.url("postgres")
    execute(url, "CREATE ROLE crowded LOGIN CONNECTION LIMIT 0")
    assert "connection limit" in error_of(StoreBusy, url.replace("test@", "crowded@")).hint


@pytest.mark.parametrize(
    ("reason", "kind", "hint"),
    [
        ('root certificate file "/x" does not exist', InvalidOption, "sslrootcert"),
        ("SSL error: certificate verify failed", StoreBusy, "sslrootcert"),
        ("FATAL:  the database system is starting up", StoreBusy, "until the server"),
        ("FATAL:  Passwort-Authentifizierung fehlgeschlagen", StoreBusy, "server is running"),
        ("Connection refused\n\tIs the server running?", StoreBusy, "that PostgreSQL is running"),
    ],
)
def test_connection_error_has_the_hint_for_its_cause(monkeypatch, reason, kind, hint):
    psycopg = pytest.importorskip("psycopg")

    def refuse(**_):
        raise psycopg.OperationalError(f"connection to server failed: {reason}")

    monkeypatch.setattr(psycopg, "connect", refuse)
    assert hint in error_of(kind, "postgresql://127.0.0.1/shop").hint


def test_schema_of_another_application(postgres):
    url = f"{postgres.url('postgres')}&schema=taken"
    execute(url, "CREATE SCHEMA taken; CREATE TABLE host (name TEXT)")
    assert "?schema=" in error_of(NotAnEmbedqFile, url).hint


def test_newer_schema(postgres_url):
    with Broker(postgres_url):
        pass
    execute(postgres_url, "UPDATE host SET format=format+1")
    error_of(SchemaTooNew, postgres_url)


@every_role
def test_server_that_is_down(postgres, role):
    url = f"postgresql://test:s3cret@127.0.0.1:{free_port()}/shop"
    error = error_of(StoreBusy, url, role=role)
    assert error.retryable
    assert "PostgreSQL is running" in error.hint


@every_role
def test_missing_driver(monkeypatch, role):
    monkeypatch.setitem(sys.modules, "psycopg", None)
    assert "psycopg" in error_of(MissingExtra, "postgresql://127.0.0.1/shop", role=role).hint


@every_role
def test_missing_cryptography(postgres_url, monkeypatch, role):
    monkeypatch.setitem(sys.modules, "cryptography.hazmat.primitives.ciphers.aead", None)
    require_aes_siv.cache_clear()
    error = error_of(MissingExtra, postgres_url, role=role)
    assert "needs the package cryptography" in error.message
    assert "cryptography" in error.hint


@pytest.fixture
def pgbouncer():
    return shutil.which("pgbouncer") or pytest.skip("pgbouncer is not installed")


@pytest.mark.parametrize("round_robin", [0, 1])
def test_transaction_pooler(postgres, postgres_url, pgbouncer, round_robin):
    with postgres.pgbouncer(pgbouncer, server_round_robin=round_robin) as convert:
        for role in ("auto", "host", "client"):
            error = error_of(InvalidOption, convert(postgres_url), role=role)
            assert "session mode" in error.hint
        assert "outbox" in error.hint
        import psycopg

        address = parse_url(postgres.create_database()).address
        pooled = partial(psycopg.connect, convert(address), prepare_threshold=None)
        function = Broker(convert(postgres_url))
        function.outbox(pooled).create_table()
        with pooled() as db:
            function.queue("q").put(b"without a host", transaction=db)
    worker = Broker(postgres_url)
    worker.outbox(partial(psycopg.connect, address))
    with worker:
        assert worker.queue("q").get(TIMEOUT_S).body == b"without a host"


def test_session_pooler(postgres, postgres_url, pgbouncer, monkeypatch):
    monkeypatch.setattr("embedq.storage.postgres.driver._session_proxies", set())
    with postgres.pgbouncer(pgbouncer, pool_mode="session") as convert:
        url = convert(postgres_url)
        with Broker(url) as host, Broker(url) as successor:
            host.queue("q").put(b"1")
            host.stop()
            successor.queue("q").put(b"2")
            assert [each.body for each in successor.queue("q").peek(5)] == [b"1", b"2"]


def test_client_without_a_host(postgres_url, monkeypatch):
    monkeypatch.setattr(roles, "CONNECT_TIMEOUT_S", 0.1)
    assert "role='auto'" in error_of(NoHost, postgres_url, role="client").hint


def test_wrong_key(postgres_url, monkeypatch):
    with Broker(postgres_url):
        monkeypatch.setattr(published_host, "pair_of", lambda _: pair_of(bytes(range(32))))
        error_of(KeyRefused, on_another_machine(postgres_url))
