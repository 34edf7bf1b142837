"""TMQ and zbus listeners use the metadata and the messages that a release has stored."""

import json
import subprocess
import sys
from contextlib import closing

import pytest

from embedq import Broker
from tests.compat.stores import stores_since
from tests.interop import host
from tests.interop.tmq_client import TmqClient
from tests.interop.zbus_client import ZbusClient
from tests.processes import line_of

TMQ, ZBUS = "tmq://127.0.0.1:0", "zbus://127.0.0.1:0"


@pytest.mark.slow
@pytest.mark.parametrize(("release", "store"), stores_since("0.1.0"))
def test_listeners_read_the_stored_metadata(release_envs, release, location, tmp_path):
    command = [sys.executable, host.__file__, location, TMQ, ZBUS]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, env=release_envs[release], cwd=tmp_path, **pipes) as process:
        tmq_address, zbus_address = map(tuple, json.loads(line_of(process)))
        with closing(TmqClient(tmq_address, "c")) as tmq:
            tmq.create("ch", 1, queue_status="pull")
            tmq.put("ch", 1, b"x")
        with closing(ZbusClient(zbus_address, 30)) as zbus:
            zbus.ask(cmd="create", mq="q", mqType="db", channel="c", channelMask=2)
            zbus.put("q", b"x")
    assert process.returncode == 0

    with Broker(location) as broker:
        with closing(TmqClient(broker.listen(TMQ).address, "c")) as tmq:
            tmq.join("ch")
            assert tmq.pull("ch", 1).body == b"x"
        with closing(ZbusClient(broker.listen(ZBUS).address, 30)) as zbus:
            queue = zbus.ask(cmd="query", mq="q")["body"]
            assert (queue["type"], queue["channels"][0]["mask"]) == ("db", 2)
            for offset in (0, -1):
                assert zbus.ask(cmd="create", mq="q", channel="c", offset=offset)["status"] == 200
            assert zbus.ask(cmd="take", mq="q", channel="c")["status"] == 604
