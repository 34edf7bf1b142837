"""Sends bursts with zbuspy 1.0.20 or 1.2.0 and prints the results as JSON.

Argument: the server's address.
"""

import inspect
import json
import os
import queue
import sys
import threading

import zbus
from zbuspy_program import TIMEOUT_S, Adder, Spec, ask, client_of, wait_for

MESSAGES, CALLS, TAKES = 5000, 1500, 30


def connect(address):
    """Wait for the connection, because zbuspy can lose or reorder what it sends before that."""
    client, opened = client_of(address, []), threading.Event()
    client.onopen = lambda _: opened.set()
    client.connect()
    assert opened.wait(TIMEOUT_S)
    return client


def pipeline(client, messages):
    """Send all messages without waiting, and return their responses."""
    responses = queue.Queue()
    for message in messages:
        client.invoke(message, ondata=responses.put, onerror=responses.put)
    return [responses.get(timeout=TIMEOUT_S) for _ in messages]


def message(body, url=None, **headers):
    result = zbus.Message()
    result.headers.update(headers)
    result.body = body
    if url is not None:
        result.url = url
    return result


def publish(address):
    """Publish a burst to a default queue whose subscriber has an unlimited window."""
    subscriber, received = connect(address), queue.Queue()
    subscriber.add_mq_handler(mq="burst", channel="c", handler=received.put)
    ask(subscriber, cmd="create", mq="burst", channel="c")
    ask(subscriber, cmd="sub", mq="burst", channel="c")
    burst = [message(n, cmd="pub", mq="burst") for n in range(1, MESSAGES + 1)]
    statuses = {each["status"] for each in pipeline(connect(address), burst)}
    return {
        "statuses": sorted(statuses),
        "received": [received.get(timeout=TIMEOUT_S)["body"] for _ in burst],
    }


def call(address):
    """Make concurrent calls to a service on the queue `/`."""
    inspect.__dict__.setdefault("getargspec", Spec.of)
    processor = zbus.RpcProcessor()
    processor.mount("/math", Adder())
    server = zbus.RpcServer(processor)
    server.mq_server_address, server.mq = address, "/"
    server.start()
    caller = connect(address)
    wait_for(lambda: ask(caller, cmd="query", mq="/")["status"] == 200)
    wait_for(lambda: ask(caller, cmd="query", mq="/")["body"]["consumerCount"])
    calls = [message([n, 1], "/math/add") for n in range(CALLS)]
    return sorted(each["body"] for each in pipeline(caller, calls))


def take_then_look(address):
    """After each `take`, query the queue or recreate the channel and take again."""
    client, sizes, statuses = connect(address), set(), set()
    ask(client, cmd="create", mq="take", channel="c")
    for n in range(TAKES):
        ask(client, "x", cmd="pub", mq="take")
        assert len(ask(client, cmd="take", mq="take", channel="c")["body"]) == 1
        if n % 2:
            sizes.add(ask(client, cmd="query", mq="take")["body"]["size"])
        else:
            ask(client, cmd="remove", mq="take", channel="c")
            ask(client, cmd="create", mq="take", channel="c")
            statuses.add(ask(client, cmd="take", mq="take", channel="c")["status"])
    return {"sizes": sorted(sizes), "statuses": sorted(statuses)}


results = {step.__name__: step(sys.argv[1]) for step in (publish, take_then_look, call)}
sys.stdout.write(json.dumps(results))
sys.stdout.flush()
os._exit(0)  # zbuspy's threads never stop
