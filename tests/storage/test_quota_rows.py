"""The values, the usage and the holds of quotas in backups, copies and salvaged files."""

import pytest

from embedq import Broker, InvalidOption
from embedq.app.database_copy import copy_database
from embedq.storage.inspect import check
from embedq.storage.salvage import salvage
from tests.processes import TIMEOUT_S


def ignore(*_):
    pass


def declare(broker):
    vendor = broker.quota("vendor", rate="1000/h")
    return vendor, broker.job(name="embed", quota=vendor, cost=30)(lambda: None)


@pytest.fixture
def source(path):
    with Broker(path) as broker:
        vendor, embed = declare(broker)
        embed.enqueue().result(TIMEOUT_S)
        vendor.set(rate="500/h")
        vendor.set(key="acme", concurrency=10)
        vendor.hold("1h", key="acme")
    return path


def assert_restored(location):
    broker = Broker(location)
    vendor, _ = declare(broker)
    with broker:
        status = vendor.status(key="acme")
    assert (status.rate, status.used, status.keys[0].concurrency) == ("500/h", 30, 10)
    assert status.keys[0].held_until is not None


def test_backup(source, tmp_path):
    Broker(source).backup(tmp_path / "new.db")
    assert_restored(tmp_path / "new.db")


def test_salvage(source, tmp_path):
    salvage(source, tmp_path / "new.db")
    assert check(source).findings == check(tmp_path / "new.db").findings == []
    assert_restored(tmp_path / "new.db")


@pytest.mark.slow
def test_copy_to_postgres_and_back(source, postgres_url, tmp_path):
    copy_database(str(source), postgres_url, ignore)
    copy_database(postgres_url, str(tmp_path / "new.db"), ignore)
    assert_restored(tmp_path / "new.db")


def test_copy_replaces_declared_values_but_not_those_that_were_set(source, tmp_path):
    for name in ("declared.db", "changed.db"):
        with Broker(tmp_path / name) as broker:
            vendor = broker.quota("vendor", rate="1/s")
            broker.backend.admin.quota_declare("vendor", {"rate": "1/s"})
            if name == "changed.db":
                vendor.set(concurrency=1)
    copy_database(str(source), str(tmp_path / "declared.db"), ignore)
    assert_restored(tmp_path / "declared.db")
    with pytest.raises(InvalidOption, match="has data in quota"):
        copy_database(str(source), str(tmp_path / "changed.db"), ignore)
