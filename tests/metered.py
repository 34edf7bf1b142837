"""An application whose quota has a running call and waiting calls."""

import threading
from contextlib import contextmanager

from tests.polling import wait_until
from tests.processes import TIMEOUT_S


@contextmanager
def busy_quota(broker, key="acme"):
    """Yield the quota "vendor" while one call of `key` runs and two wait. Each costs 30."""
    vendor = broker.quota("vendor", rate="1000/h", concurrency=8, concurrency_per_key=1)
    started, release = threading.Event(), threading.Event()

    @broker.job(
        name="embed", concurrency=4, quota=vendor, cost=30, limit_key=lambda tenant: tenant
    )
    def embed(tenant: str) -> None:
        started.set()
        release.wait(TIMEOUT_S)

    handles = [embed.enqueue(key) for _ in range(3)]
    try:
        assert started.wait(TIMEOUT_S)
        wait_until(lambda: vendor.status().waiting == 2)
        yield vendor
    finally:
        for handle in handles[1:]:
            handle.cancel()
        release.set()
