"""`Broker.backup`."""

import asyncio

import pytest

from embedq import Broker
from embedq.errors import InvalidOption
from embedq.storage.inspect import check


@pytest.mark.parametrize("caller", ["host", "client", "unopened", "stopped"])
def test_backup_contains_every_confirmed_message(tmp_path, caller):
    path, copy = tmp_path / "q.db", tmp_path / "copy.db"
    with Broker(path) as host, Broker(path) as client:
        client.queue("q").put_many(["a", "b"])
        if caller == "stopped":
            client.stop()
            host.stop()
        broker = {"client": client, "unopened": Broker(path)}.get(caller, host)
        assert broker.backup(copy).messages == 2
        assert asyncio.run(broker.abackup(copy, overwrite=True)).path == copy
        assert (broker.holder.current is None) == (caller in {"unopened", "stopped"})
        for target in (copy, None, "", "a\0b", tmp_path):
            with pytest.raises(InvalidOption):
                broker.backup(target)
        with pytest.raises(InvalidOption):
            broker.backup(path, overwrite=True)
    assert check(copy).sound
    with Broker(copy) as restored:
        assert [restored.queue("q").get(0).body for _ in "ab"] == ["a", "b"]


@pytest.mark.parametrize("path", [":memory:", "missing.db"])
def test_backup_needs_an_existing_file(tmp_path, monkeypatch, path):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(InvalidOption):
        Broker(path).backup("copy.db")
    assert list(tmp_path.iterdir()) == []
