"""TMQ and zbus listeners work with a host of release 0.1.0 and the metadata that it wrote."""

import json
import subprocess
import sys
from contextlib import closing

import pytest

from embedq import Broker
from tests.interop import host
from tests.interop.tmq_client import TmqClient
from tests.interop.zbus_client import ZbusClient

TMQ, ZBUS = "tmq://127.0.0.1:0", "zbus://127.0.0.1:0"


@pytest.mark.slow
def test_listeners_use_a_released_host_and_its_metadata(path, released_env):
    command = [sys.executable, host.__file__, path, TMQ, ZBUS]
    with subprocess.Popen(
        command, env=released_env, cwd=path.parent, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as process:
        tmq_address, zbus_address = map(tuple, json.loads(process.stdout.readline()))
        with closing(TmqClient(tmq_address, "c")) as tmq:
            tmq.create("ch", 1, queue_status="pull")
            tmq.put("ch", 1, b"x")
        with closing(ZbusClient(zbus_address, 30)) as zbus:
            zbus.ask(cmd="create", mq="q", mqType="db", channel="c", channelMask=2)
            zbus.put("q", b"x")

        with Broker(path, role="client") as broker:
            with closing(TmqClient(broker.listen(TMQ).address, "c")) as tmq:
                tmq.join("ch")
                assert tmq.pull("ch", 1).body == b"x"
            with closing(ZbusClient(broker.listen(ZBUS).address, 30)) as zbus:
                queue = zbus.ask(cmd="query", mq="q")["body"]
                assert (queue["type"], queue["channels"][0]["mask"]) == ("db", 2)
                for offset in (0, -1):
                    assert (
                        zbus.ask(cmd="create", mq="q", channel="c", offset=offset)["status"] == 200
                    )
                assert zbus.ask(cmd="take", mq="q", channel="c")["status"] == 604
