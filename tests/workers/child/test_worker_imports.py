"""Worker startup time is dominated by imports, so unneeded modules must stay unloaded."""

from __future__ import annotations

import subprocess
import sys

import pytest

UNUSED = {"asyncio", "embedq.broker.engine", "embedq.ipc.host.server"}


def loaded(code: str) -> set[str]:
    """Return the modules of `UNUSED` that `code` loads in a new interpreter."""
    show = f"import sys; {code}; print(*({UNUSED!r} & set(sys.modules)))"
    found = subprocess.run(
        [sys.executable, "-c", show], capture_output=True, text=True, check=True
    )
    return set(found.stdout.split())


@pytest.mark.slow
def test_a_worker_loads_neither_a_host_nor_asyncio() -> None:
    program = "from embedq import Broker, Delivery; Broker('q.db').queue('orders')"
    assert (
        loaded(f"import embedq.workers.child.worker_process, embedq.ipc.client.dealer; {program}")
        == set()
    )


@pytest.mark.slow
def test_host_imports_are_detected() -> None:
    assert loaded("import embedq.ipc.host.server, embedq.broker.host") == UNUSED
