"""The store works with the roles and settings of ordinary servers, and with those of libpq."""

import sys
from contextlib import closing

import pytest

from embedq import Broker, StoreBusy, StoreFailed
from embedq.ipc.published_host import why_no_host
from embedq.storage.postgres import driver, election
from embedq.storage.postgres.connection import PostgresConnection
from embedq.storage.postgres.store import open_postgres_store
from embedq.support.database_url import parse_url
from tests.app.postgres_cluster import execute
from tests.processes import run


def embedq(*arguments):
    done = run([sys.executable, "-m", "embedq", *arguments], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def put(url):
    with Broker(url) as broker:
        return broker.queue("orders").put(b"x").id


@pytest.mark.slow
def test_commands_read_a_database_that_is_read_only(postgres, path):
    url = postgres.create_database()
    put(url)
    name = url.partition("?")[0].rpartition("/")[2]
    execute(url, f"ALTER DATABASE {name} SET default_transaction_read_only=on")
    assert "orders" in embedq("stats", "--db", url)
    assert "the database is read-only" in embedq("doctor", "--db", url)
    assert "default_transaction_read_only" in why_no_host(url).hint
    embedq("copy", url, str(path))
    assert "orders" in embedq("stats", "--db", str(path))
    with pytest.raises(StoreBusy) as caught:
        put(url)
    assert "default_transaction_read_only" in caught.value.hint


def test_role_with_the_customary_grants_skips_ids_after_a_restore(postgres_url):
    first, schema = put(postgres_url), parse_url(postgres_url).schema
    execute(
        postgres_url,
        f"CREATE ROLE app_{schema} LOGIN; GRANT USAGE ON SCHEMA {schema} TO app_{schema};"
        f"GRANT SELECT,INSERT,UPDATE,DELETE ON ALL TABLES IN SCHEMA {schema} TO app_{schema};"
        f"GRANT USAGE,SELECT ON ALL SEQUENCES IN SCHEMA {schema} TO app_{schema};"
        "UPDATE host SET origin='another server'",
    )
    assert put(postgres_url.replace("test@", f"app_{schema}@")) > first
    assert execute(postgres_url, "SELECT last_value FROM dead_id_seq")[0][0] > 100_000_000


def test_role_that_cannot_insert_cannot_skip_ids(postgres_url):
    import psycopg

    put(postgres_url)
    schema = parse_url(postgres_url).schema
    role = f"reader_{schema}"
    execute(postgres_url, f"CREATE ROLE {role} LOGIN; GRANT USAGE ON SCHEMA {schema} TO {role}")
    with pytest.raises(psycopg.errors.InsufficientPrivilege):
        execute(postgres_url.replace("test@", f"{role}@"), "SELECT skip_ids('dead',1)")


def test_host_starts_if_the_server_refuses_to_check_its_connection(postgres_url, monkeypatch):
    monkeypatch.setattr(election, "_CONNECTION_CHECK", "a value that Windows refuses")
    assert put(postgres_url)


def test_transaction_timeout_is_turned_off(postgres_url):
    if int(execute(postgres_url, "SHOW server_version_num")[0][0]) < 170_000:
        pytest.skip("only on PostgreSQL 17 and later")
    with closing(PostgresConnection(f"{postgres_url}&options=-ctransaction_timeout%3D1min")) as db:
        assert db.execute("SELECT current_setting('transaction_timeout')").fetchone() == ("0",)


@pytest.mark.parametrize("source", ["default", "url", "environment", "service", "PGSERVICE"])
def test_settings_of_libpq_override_the_defaults(postgres_url, tmp_path, monkeypatch, source):
    (file := tmp_path / "services").write_text("[shop]\nconnect_timeout=9\n")
    monkeypatch.setenv("PGSERVICEFILE", str(file))
    postgres_url += {"url": "&connect_timeout=9", "service": "&service=shop"}.get(source, "")
    if source == "environment":
        monkeypatch.setenv("PGCONNECT_TIMEOUT", "9")
    if source == "PGSERVICE":
        monkeypatch.setenv("PGSERVICE", "shop")
    with closing(driver.connect(parse_url(postgres_url))) as connection:
        found = connection.info.get_parameters()
    assert found["connect_timeout"] == ("3" if source == "default" else "9")
    assert found["keepalives_idle"] == "2"


@pytest.mark.parametrize(
    "privilege",
    ["DELETE ON job_step", "ALL ON request_log_id_seq", "EXECUTE ON FUNCTION skip_ids"],
)
@pytest.mark.slow
def test_first_start_names_a_privilege_that_is_needed_later(postgres_url, caplog, privilege):
    put(postgres_url)
    schema = parse_url(postgres_url).schema
    role = f"app_{schema}"
    execute(
        postgres_url,
        f"CREATE ROLE {role} LOGIN; GRANT USAGE ON SCHEMA {schema} TO {role};"
        f"GRANT ALL ON ALL TABLES IN SCHEMA {schema} TO {role};"
        f"GRANT ALL ON ALL SEQUENCES IN SCHEMA {schema} TO {role};"
        f"REVOKE {privilege} FROM {role}, PUBLIC",
    )
    url = postgres_url.replace("test@", f"{role}@")
    open_postgres_store(url).close(clean=True)
    [warning] = caplog.messages
    assert privilege.split()[-1] in warning
    assert warning.partition("run: ")[2] in embedq("doctor", "--db", url)
    execute(postgres_url, warning.partition("run: ")[2])
    put(url)
    assert caplog.messages == [warning]


def test_hint_for_a_role_without_grants_can_be_run(postgres_url):
    put(postgres_url)
    role = f"app_{parse_url(postgres_url).schema}"
    execute(postgres_url, f"CREATE ROLE {role} LOGIN")
    url = postgres_url.replace("test@", f"{role}@")
    with pytest.raises(StoreFailed) as caught:
        put(url)
    execute(postgres_url, caught.value.hint.partition(" run ")[2].partition("; otherwise")[0])
    assert put(url)
