"""A command that acts as a temporary host leaves the database in a clean state."""

import json

import pytest

from embedq.broker.host import open_engine
from embedq.cli import database
from embedq.cli.options import GlobalOptions
from embedq.clock import VirtualClock
from embedq.errors import InvalidOption, StoreInUse
from embedq.storage.disk.lockfile import owner_of
from tests.cli.harness import mode_of
from tests.platforms import needs, windows_only


@pytest.fixture
def after_power_loss(embedq):
    """A database whose last host was running when the machine rebooted."""
    lines = "\n".join(f"message {n} {'x' * 300}" for n in range(200))
    embedq.ok("put", "q", "-", "--lines", stdin=lines)
    lock = embedq.db.with_name("q.db.lock")
    record = json.loads(lock.read_bytes())
    lock.write_text(json.dumps({**record, "clean": False, "boot_id": "another"}) + "\n")
    return embedq


def owner(embedq):
    found = owner_of(embedq.db)
    assert found is not None
    return found


def test_command_after_power_loss_verifies_and_closes_cleanly(after_power_loss):
    assert not owner(after_power_loss).clean
    assert owner(after_power_loss).same_boot is not True
    after_power_loss.ok("put", "q", "x")
    assert owner(after_power_loss).clean


def test_corruption_found_after_power_loss_exits_5(after_power_loss):
    data = bytearray(after_power_loss.db.read_bytes())
    page = data.index(b"message 100 ") // 4096
    data[page * 4096 : page * 4096 + 4096] = b"\xa5" * 4096
    after_power_loss.db.write_bytes(data)
    code, error = after_power_loss.error("put", "q", "x")
    assert (code, error["code"]) == (5, "store_corrupt")
    assert not owner(after_power_loss).clean


def test_counts_are_recomputed_after_an_unclean_shutdown(embedq):
    embedq.ok("put", "q", "a\nb\nc", "--lines")
    with open_engine(embedq.db, maintenance=False) as engine:
        embedq.sql(engine, "UPDATE queue SET stored=99")
        engine.counts_exact = False
    assert embedq.json("queues")["queues"][0]["stored"] == 3
    embedq.ok("put", "q", "d")
    report = embedq.json("queues")
    assert report["queues"][0]["stored"] == 4
    assert "clean shutdown" in embedq.ok("doctor")


def test_database_is_private_and_unlocked_afterwards(embedq):
    embedq.ok("put", "q", "x")
    assert mode_of(embedq.db) == 0o600
    assert not owner(embedq).alive
    assert not embedq.db.with_name("q.db-wal").exists()


@needs("permission bits")
def test_insecure_permissions_exit_4(embedq):
    embedq.ok("put", "q", "x")
    embedq.db.chmod(0o666)
    code, error = embedq.error("put", "q", "x")
    assert (code, error["code"]) == (4, "insecure_permissions")


def test_an_empty_db_option_is_refused_and_no_other_file_is_used(embedq, monkeypatch, tmp_path):
    monkeypatch.setenv("EMBEDQ_PATH", str(tmp_path / "other.db"))
    code, error = embedq.error("put", "q", "x", "--db", "")
    assert (code, error["code"]) == (2, "invalid_option")
    assert "--db" in error["message"]
    assert not (tmp_path / "other.db").exists()


def test_wait_restarts_for_each_new_lock_holder(embedq, monkeypatch):
    clock = VirtualClock()
    holders = iter(range(101, 106))

    def in_turn(*args, **options):
        clock.advance(database.WAIT_S * 0.7)
        for pid in holders:
            raise StoreInUse("it is in use", pid=pid, started_ms=int(clock.time() * 1000))
        return open_engine(*args, **options)

    monkeypatch.setattr("embedq.broker.host.open_engine", in_turn)
    with database.open_backend(GlobalOptions(str(embedq.db)), create=True, clock=clock) as engine:
        assert list(engine.admin.queues()) == []
    assert next(holders, None) is None


def test_wait_for_one_lock_holder_is_bounded(embedq, monkeypatch):
    clock = VirtualClock()
    started = int(clock.time() * 1000) + 3600_000  # never counts as long-lived

    def kept(*_, **__):
        clock.advance(database.WAIT_S * 0.7)
        raise StoreInUse("it is in use", pid=101, started_ms=started)

    monkeypatch.setattr("embedq.broker.host.open_engine", kept)
    engine = database.open_backend(GlobalOptions(str(embedq.db)), create=True, clock=clock)
    with pytest.raises(StoreInUse, match="in use"), engine:
        pass


@pytest.mark.parametrize(
    ("path", "reason"),
    [
        ("host=db user=shop password=s3cret", "connection string"),
        ("$UNSET_FOLDER/q.db", "cannot expand"),
        ("tcp://", "TCP address"),
        pytest.param("old\tasks.db", "raw string", marks=windows_only),
        pytest.param('"q.db"', "remove the quotes", marks=windows_only),
        pytest.param("aux.db", "device", marks=windows_only),
    ],
)
def test_an_invalid_path_keeps_its_reason(monkeypatch, path, reason):
    monkeypatch.setenv("EMBEDQ_PATH", path)
    for given in (path, None):
        with pytest.raises(InvalidOption, match=reason) as caught:
            database.load_settings(GlobalOptions(db=given))
        assert "s3cret" not in str(caught.value)


@pytest.mark.parametrize(
    "text",
    ["host=db password=s3cret", "password='a s3cret' dbname=shop", "user=a password=s3cret"],
)
def test_no_error_quotes_the_password_of_a_connection_string(embedq, text):
    embedq.ok("put", "q", "body")
    for arguments in (
        [text],
        ["queues", text],
        ["stats", "--db", text],
        ["copy", text, "other.db"],
        ["salvage", text, "other.db"],
    ):
        result = embedq(*arguments)
        assert result.exit_code
        assert "s3cret" not in result.output
