"""Listener throughput on loopback, with the clients in a separate process."""

import multiprocessing
import socket
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from benchmarks import producers
from benchmarks.consumers import fill
from benchmarks.measure import BODY, TIMEOUT_S, Case, Run, drain_rate, rate
from benchmarks.protocols import PROTOCOLS, ZBUS_CALLS, Protocol
from embedq import Broker

BURST = 64


def publish(protocol: Protocol, port: int, count: int = BURST) -> None:
    """Send a burst of messages. The listener closes the connection once they are stored."""
    with socket.create_connection(("127.0.0.1", port), TIMEOUT_S) as connection:
        connection.sendall(protocol.handshake + protocol.put * count)
        connection.shutdown(socket.SHUT_WR)
        while connection.recv(1 << 16):
            pass


def consume(protocol: Protocol, port: int, max_connects: int) -> None:
    """Consume on four connections, reconnecting when the listener closes one."""

    def client(_: int) -> None:
        for _ in range(max_connects):
            with socket.create_connection(("127.0.0.1", port), TIMEOUT_S) as connection:
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                connection.sendall(protocol.handshake)
                for data in protocol.consume(connection.makefile("rb")):
                    connection.sendall(data)

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(client, range(4)))


def throughput(name: str, run: Run, *, grouped: bool = False) -> dict[str, float]:
    """Publish on 16 connections, then consume a backlog. `grouped` gives it one ordering key."""
    protocol, total = PROTOCOLS[name], run.count(6000)
    results = {}
    with Broker(run.path) as broker, multiprocessing.get_context("spawn").Pool(1) as clients:
        queue = broker.queue(protocol.queue)
        queue.put(BODY)
        queue.get().ack()  # Creates the default group.
        port = int(broker.listen(protocol.url).address[1])
        if grouped:
            name += " grouped"
            queue.put_many([BODY] * total, ordering_key="main")
        else:
            bursts = run.count(6)
            calls = clients.apply(rate, (partial(publish, protocol, port), bursts, 16))
            results[f"{name} publish"] = BURST * calls
            if queue.purge() != 2 * bursts * 16 * BURST:
                raise RuntimeError(f"{name} did not store every published message")
            fill(queue, total)
        clients.apply_async(consume, (protocol, port, total))
        results[f"{name} consume"] = drain_rate(lambda: queue.stats().length, total)
    return results


def zbus_pipeline(protocol: Protocol, run: Run) -> float:
    """Send 1,500 messages at once on one connection."""
    count = run.count(1500)
    with Broker(run.path) as broker, multiprocessing.get_context("spawn").Pool(1) as clients:
        queue = broker.queue(protocol.queue)
        queue.group("default", start="beginning")
        port = int(broker.listen(protocol.url).address[1])
        bursts = clients.apply(rate, (partial(publish, protocol, port, count), 2))
        if queue.purge() != 4 * count:
            raise RuntimeError("zbus did not store every message")
    return count * bursts


CASES: dict[str, Case] = {
    "put, 16 threads": producers.CASES["put, 16 threads"],
    **{name: partial(throughput, name) for name in PROTOCOLS},
    "MMQP grouped": partial(throughput, "MMQP", grouped=True),
    "zbus pipelined pub": partial(zbus_pipeline, PROTOCOLS["zbus"]),
    "zbus pipelined calls": partial(zbus_pipeline, ZBUS_CALLS),
}
RATIOS = [
    *((f"{name} publish", "put, 16 threads") for name in PROTOCOLS),
    ("MMQP grouped consume", "MMQP consume"),
    ("zbus pipelined calls", "zbus pipelined pub"),
]
