"""The recipes for async psycopg on Windows get past psycopg's check of the event loop."""

import asyncio
import socket
import threading

import psycopg
import pytest

from tests.docs.markdown import ROOT, blocks

PAGE = (ROOT / "docs" / "reference" / "postgresql.md").read_text(encoding="utf-8")
OWN_LOOP, SHARED_LOOP = (each.text for each in blocks(PAGE) if each.info == "python no-run")


def close_connection(server):
    server.accept()[0].close()


@pytest.fixture
def url():
    """The URL of a server that closes its first connection, which proves that psycopg made it."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(60)
        thread = threading.Thread(target=close_connection, args=[server])
        thread.start()
        port = server.getsockname()[1]
        yield f"postgresql://127.0.0.1:{port}/shop?sslmode=disable&gssencmode=disable"
        thread.join()


@pytest.mark.parametrize("recipe", ["own loop", "shared loop"])
def test_a_job_connects_with_async_psycopg(tmp_path, monkeypatch, url, recipe):
    monkeypatch.chdir(tmp_path)
    names = {"__name__": "shop"}
    exec(OWN_LOOP, names)
    broker = names["broker"]

    @broker.job(name="own loop")
    def own_loop() -> str:
        with pytest.raises(psycopg.Error) as caught:
            names["server_version"](url)
        return caught.typename

    @broker.job(name="shared loop")
    async def shared_loop() -> str:
        with pytest.raises(psycopg.Error) as caught:
            await names["query_version"](url)
        return caught.typename

    async def run_job(job):
        names["result"] = await asyncio.to_thread(lambda: job.enqueue().result(timeout=60))

    if recipe == "own loop":
        with broker:
            names["result"] = own_loop.enqueue().result(timeout=60)
    else:
        names["run_job"] = lambda: run_job(shared_loop)
        exec(SHARED_LOOP.replace("asyncio.Event().wait()", "run_job()"), names)
    assert names["result"] == "OperationalError"  # a refused loop raises InterfaceError
