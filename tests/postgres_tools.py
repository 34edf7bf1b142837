"""A filled PostgreSQL store and an outage, for the tests of commands and the dashboard."""

import tempfile
from contextlib import ExitStack, contextmanager, suppress
from types import SimpleNamespace

import embedq
from embedq.ipc.runtime_dir import find_host
from embedq.support.database_url import hide_password


def execute(url, statement):
    import psycopg

    with psycopg.connect(url, autocommit=True) as connection:
        cursor = connection.execute(statement)
        return cursor.fetchall() if cursor.description else None


@contextmanager
def outage(postgres):
    """Stop the server for the duration of the block."""
    postgres.crash()
    try:
        yield
    finally:
        postgres.start()


@contextmanager
def application(url, host, monkeypatch):
    """Fill a store, and yield the ids of its contents with a "local", "remote" or no host."""
    # The broker must stop first: if it becomes the host again, it creates files in `folder`.
    with tempfile.TemporaryDirectory(dir="/tmp") as folder, ExitStack() as stack:
        broker = embedq.Broker(url)
        vendor = broker.quota("vendor", rate="1000/h")

        @broker.schedule(every="300d", name="nightly", args=["all"])
        @broker.job(name="mail", queue="jobs", retry=embedq.RetryPolicy(1), quota=vendor)
        def mail(address: str) -> str:
            embedq.step("render", lambda: address)
            if address == "nobody":
                raise ValueError("unknown recipient")
            return address

        stack.enter_context(broker)
        done, failed = mail.enqueue("ada"), mail.enqueue("nobody")
        done.result(60)
        with suppress(embedq.JobFailed):
            failed.result(60)
        orders = broker.queue("orders", retain="1d")
        dead = [orders.put(f"bad {number}").id for number in range(3)]
        for _ in dead:
            orders.get(timeout=60).reject("card declined")
        broker.backend.admin.stream_declare("totals")
        vendor.set(key="acme", concurrency=10)
        ids = SimpleNamespace(
            done=done.id,
            failed=failed.id,
            delayed=[mail.using(delay="1d").enqueue("later").id for _ in range(2)],
            dead=dead,
            waiting=orders.put("first").id,
        )
        if host == "none":
            stack.close()
        elif host == "remote":  # a process that cannot find the Unix socket uses TCP
            monkeypatch.setenv("XDG_RUNTIME_DIR", folder)
        found = find_host(hide_password(url))
        scheme = found and found.endpoint.partition(":")[0]
        assert scheme == {"local": "ipc", "remote": "tcp", "none": None}[host]
        yield ids
