"""Running notebook cells again, in a real Jupyter kernel."""

import pytest

from tests.processes import TIMEOUT_S

pytestmark = pytest.mark.slow

DECLARE = "from embedq import Broker\nbroker = Broker('q.db')\nqueue = broker.queue('q')\n"
CONSUMER = "@queue.consumer\ndef handle(number): seen.append({})\n"
WORK = "seen = []\nqueue.put_many(range(20))\nqueue.join(60)\nprint(len(seen), set(seen))"


@pytest.fixture
def cell(tmp_path, monkeypatch):
    monkeypatch.setenv("JUPYTER_PLATFORM_DIRS", "1")
    for name in ("IPYTHONDIR", "JUPYTER_DATA_DIR", "JUPYTER_RUNTIME_DIR"):
        monkeypatch.setenv(name, str(tmp_path / "jupyter"))
    from jupyter_client.manager import start_new_kernel

    manager, client = start_new_kernel(startup_timeout=TIMEOUT_S, cwd=str(tmp_path))

    def execute(code):
        messages = []
        reply = client.execute_interactive(code, timeout=TIMEOUT_S, output_hook=messages.append)
        assert reply["content"]["status"] == "ok", reply["content"]
        return "".join(message["content"].get("text", "") for message in messages)

    yield execute
    client.stop_channels()
    manager.shutdown_kernel(now=True)


def test_old_handlers_are_replaced_or_reported(cell):
    assert cell(DECLARE + CONSUMER.format(1) + "broker.start()\n" + WORK) == "20 {1}\n"
    assert cell(CONSUMER.format(2) + WORK) == "20 {2}\n"

    assert "redefined" in cell(DECLARE)
    assert cell(CONSUMER.format(3) + "broker.start()\n" + WORK) == "20 {3}\n"

    assert cell("other = Broker('q.db')\nqueue = other.queue('q')\n" + WORK) == "20 {3}\n"
    assert "older definition of handle" in cell(CONSUMER.format(4) + "other.start()")
