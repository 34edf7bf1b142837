"""gunicorn hooks that start and stop the broker in each worker.

The application is imported inside the hook. A top-level import would load it in the master, and
SIGHUP would then keep the old code.
"""

# ruff: noqa: ANN401  # gunicorn has no type annotations
from typing import Any

wsgi_app = "app:create_app()"
workers = 2
threads = 4
graceful_timeout = 35  # more than the broker's grace (20 s) plus 10 s


def post_worker_init(worker: Any) -> None:
    """Start the consumers in a new worker."""
    from tasks import broker

    broker.start()
    worker.broker = broker


def worker_exit(_server: Any, worker: Any) -> None:
    """Stop the broker. The master also calls this for dead workers, without a broker."""
    broker = getattr(worker, "broker", None)
    if broker is not None:
        broker.stop()
