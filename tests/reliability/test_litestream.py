"""The Litestream recipe of docs/backup-and-recovery.md."""

import shutil
import sqlite3
import subprocess
import sys
from contextlib import ExitStack, closing

import pytest

from embedq import Broker
from embedq.storage.inspect import Severity, check
from tests.polling import wait_until
from tests.processes import line_of, run

pytestmark = [
    pytest.mark.reliability,
    pytest.mark.system,
    pytest.mark.skipif(not shutil.which("litestream"), reason="litestream is not installed"),
]

HOST = """
import sys
from embedq import Broker

with Broker(sys.argv[1]) as broker:
    print(broker.job(lambda: 42, name="answer").enqueue().id, flush=True)
    broker.join()
    input()
    for number in range(3000):
        broker.queue("orders").put(number)
    print("stored", flush=True)
    input()
"""


def test_replica_survives_the_loss_of_the_disk(tmp_path):
    disk, replica = tmp_path / "disk", (tmp_path / "replica").as_uri()
    path, probe = disk / "shop.db", tmp_path / "probe.db"
    disk.mkdir()

    def replicated_messages():
        probe.unlink(missing_ok=True)
        if run(["litestream", "restore", "-o", probe, replica]).returncode:
            return None
        with closing(sqlite3.connect(probe)) as db:
            return db.execute("SELECT count(*) FROM msg").fetchone()[0]

    with ExitStack() as stack:

        def start(*command, **options):
            process = stack.enter_context(subprocess.Popen(command, text=True, **options))
            stack.callback(process.kill)
            return process

        host = start(
            sys.executable, "-c", HOST, path, stdin=subprocess.PIPE, stdout=subprocess.PIPE
        )
        job_id = line_of(host).strip()
        start("litestream", "replicate", path, replica)
        wait_until(lambda: replicated_messages() == 0)
        print(file=host.stdin, flush=True)
        assert line_of(host) == "stored\n"
        wait_until(lambda: replicated_messages() == 3000)

    shutil.rmtree(disk)
    disk.mkdir()
    run(["litestream", "restore", "-o", path, replica], check=True)
    path.chmod(0o600)
    findings = check(path).findings
    assert {each.severity for each in findings} == {Severity.NOTE}
    assert any("Litestream" in each.what for each in findings)
    with Broker(path) as broker:
        assert broker.get_job(job_id).result(0) == 42
        bodies = [each.body for _ in range(3) for each in broker.queue("orders").get_many(1000)]
        assert bodies == list(range(3000))
