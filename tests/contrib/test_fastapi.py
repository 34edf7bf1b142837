"""FastAPI: result types as responses, and the test client in a sandbox."""

import asyncio
import json
import warnings
from typing import Any

import pytest
from fastapi import FastAPI

from embedq import Broker, DeadLetter, Message, QueuePolicy, Receipt
from embedq.broker.monitoring.stats import BrokerStats, GroupStats, QueueStats
from embedq.testing import Sandbox

with warnings.catch_warnings(action="ignore"):  # Starlette deprecates its use of httpx.
    from fastapi.testclient import TestClient

RESULTS = {
    Receipt: lambda queue: queue.put("text"),
    QueueStats: lambda queue: queue.stats(),
    GroupStats: lambda queue: queue.group().stats(),
    BrokerStats: lambda queue: queue.broker.stats(),
    QueuePolicy: lambda queue: queue.policy,
    Message: lambda queue: queue.peek()[0],
    DeadLetter: lambda queue: queue.dead.list()[0],
}


@pytest.fixture
def queue(broker):
    queue = broker.queue("orders")
    queue.put_many([b"\xff", "é"], headers={"a": "b"})
    queue.get().reject("bad", error=ValueError("cause"))
    return queue


@pytest.mark.parametrize("result_type", RESULTS)
def test_routes_can_return_results(queue, result_type):
    value = RESULTS[result_type](queue)
    expected = json.loads(json.dumps(value.to_dict()))
    app = FastAPI()
    app.get("/untyped")(lambda: value)
    app.get("/typed", response_model=result_type)(lambda: value)
    app.get("/list", response_model=list[result_type])(lambda: [value])
    app.get("/nested", response_model=dict[str, Any])(lambda: {"value": value})
    with TestClient(app) as client:
        assert client.get("/untyped").json() == client.get("/typed").json() == expected
        assert client.get("/list").json() == [expected]
        assert client.get("/nested").json() == {"value": expected}
        schemas = client.get("/openapi.json").json()["components"]["schemas"]
    assert schemas[result_type.__name__]["properties"].keys() == expected.keys()


def test_json_fields(queue):
    receipt = queue.put("x")
    assert receipt.to_dict() == {"id": receipt.id, "seq": receipt.seq, "duplicate": False}
    message, letter = queue.peek()[0].to_dict(), queue.dead.list()[0].to_dict()
    assert (message["body"], message["encoding"]) == ("é", "utf-8")
    assert (letter["body"], letter["encoding"]) == ("/w==", "base64")
    assert letter["attempts"][0]["error"]["message"] == "cause"


def test_sandbox_uses_the_application_loop_and_outlives_the_client(path, monkeypatch):
    monkeypatch.setattr("embedq.app.broker._brokers", {})  # Hide the brokers of other tests.
    broker = Broker(path)
    mails, loops = broker.queue("mails"), []
    app = FastAPI(lifespan=broker.lifespan)

    @mails.consumer
    async def send(body):
        loops.append(asyncio.get_running_loop())

    @app.post("/")
    async def sign_up() -> Receipt:
        loops.append(asyncio.get_running_loop())
        return await mails.aput("ann")

    with Sandbox() as sandbox:
        with TestClient(app) as client:
            assert client.post("/").json()["id"] == sandbox.run_until_idle()[0].id
        assert loops[0] is loops[1]
        mails.put("bob")
        assert [attempt.body for attempt in sandbox.run_until_idle()] == ["bob"]
    assert not path.exists()
