"""The --web mode of quickstart.py: keep parsing files and serve the dashboard until Ctrl-C."""

import secrets
import socket
from collections import Counter
from contextlib import suppress
from pathlib import Path

from quickstart_results import FOLDER, Results

import embedq
import embedq.web

BATCH_SIZE = 20


def add_jobs(broker: embedq.Broker, files: list[str], results: Results) -> None:
    """Schedule one job that queues the files again and one that summarizes the results."""

    @broker.schedule(every="10s", overlap="skip")
    @broker.job(name="rescan", queue="scans")
    def rescan() -> int:
        job, queue = embedq.current_job(), broker.queue("files")
        if queue.stats().length > len(files) / 2:  # the consumers are behind or paused
            return 0
        for start in range(0, len(files), BATCH_SIZE):
            batch = files[start : start + BATCH_SIZE]
            queue.put_many(batch)
            job.progress(start + len(batch), len(files), Path(batch[-1]).name)
            if job.cancelled.wait(0.25):
                break
        return len(files)

    def count_by_module() -> dict[str, int]:
        counts: Counter[str] = Counter()
        for name, definitions, _ in results.rows():
            counts[Path(name).stem] += definitions
        return dict(counts)

    @broker.schedule(every="5s", kwargs={"top": 5})
    @broker.job(name="largest_modules", queue="reports")
    def largest_modules(top: int) -> dict[str, int]:
        counts = embedq.step("count definitions", count_by_module)
        return dict(Counter(counts).most_common(top))


def serve_dashboard(broker: embedq.Broker, files: list[str], results: Results) -> int:
    """Run the consumers and serve the dashboard on a free loopback port."""
    token = secrets.token_urlsafe(24)
    dashboard = embedq.web.app(broker, token=token)
    import uvicorn  # noqa: PLC0415  # only --web needs it

    add_jobs(broker, files, results)
    (FOLDER / "finished").touch()  # the next run starts with an empty queue
    server = uvicorn.Server(uvicorn.Config(dashboard, log_level="warning"))
    with broker, socket.create_server(("127.0.0.1", 0)) as listener:
        with suppress(KeyboardInterrupt):
            print(f"dashboard: http://127.0.0.1:{listener.getsockname()[1]}/?token={token}")
            print("press Ctrl-C to stop", flush=True)
            server.run([listener])
        broker.stop(grace="1s")
    return 0
