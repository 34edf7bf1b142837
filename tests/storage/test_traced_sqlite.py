"""OpenTelemetry's instrumentor makes `sqlite3.connect` return proxies."""

import sys

import pytest

from embedq import Broker
from tests.processes import TIMEOUT_S, run

PROGRAM = """
from contextlib import closing
from pathlib import Path
from opentelemetry.instrumentation.sqlite3 import SQLite3Instrumentor
from embedq import Broker
from embedq.storage.copy.file import FileSource

SQLite3Instrumentor().instrument()
with Broker("app.db") as broker:
    broker.queue("orders").put("tea")
    broker.backup("online.db")
Broker("app.db").backup("offline.db")
with closing(FileSource("app.db")) as source:
    source.save_migrated(Path("migrated.db"), print)
"""


@pytest.mark.slow
def test_backups_and_copies_have_the_message(tmp_path):
    run([sys.executable, "-c", PROGRAM], cwd=tmp_path, check=True)
    for name in ("online.db", "offline.db", "migrated.db"):
        with Broker(tmp_path / name) as copy:
            assert copy.queue("orders").get(TIMEOUT_S, auto_ack=True).body == "tea"
