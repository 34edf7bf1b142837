"""Measure failover time: `python tools/takeover.py --kills 50`.

This process connects to a host, kills it, and measures the time until the next host confirms a
put.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
import tempfile
import time
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
# Allows running without installing embedq.
sys.path.insert(0, str(ROOT))

from embedq import Broker  # noqa: E402

_HOST = """
import sys
from embedq import Broker
broker = Broker(sys.argv[1], role="host")
broker.queue("orders").put("of the host")
broker.wait_until_served()
print("serving", flush=True)
sys.stdin.read()
"""
#: Warm-up puts before each kill.
_BEFORE = 20


def measure_failover(path: Path) -> float:
    """Kill a host and return the seconds until a put succeeds on the next one."""
    host = subprocess.Popen(
        [sys.executable, "-c", _HOST, str(path)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        cwd=ROOT,
    )
    try:
        if host.stdout is None or host.stdout.readline() != b"serving\n":
            raise SystemExit("the host did not start")
        with Broker(path) as broker:
            orders = broker.queue("orders")
            for number in range(_BEFORE):
                orders.put(number)
            killed = time.perf_counter()
            host.kill()
            for number in range(_BEFORE):
                orders.put(number)
                if number == 0:
                    elapsed = time.perf_counter() - killed
                if host.poll() is not None and getattr(broker.backend, "host_pid", 0) != host.pid:
                    elapsed = time.perf_counter() - killed
                    break
            return elapsed
    finally:
        host.kill()
        host.communicate()


def main() -> int:
    """Print the distribution, and return 1 if a message is missing."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--kills", type=int, default=50)
    parser.add_argument("--dir", type=Path, default=None, help="a folder on the disk to measure")
    options = parser.parse_args()
    times: list[float] = []
    with tempfile.TemporaryDirectory(dir=options.dir) as folder:
        path = Path(folder) / "q.db"
        for number in range(options.kills):
            times.append(elapsed := measure_failover(path))
            print(f"{number + 1}: {elapsed * 1000:.0f} ms", file=sys.stderr, flush=True)
        with Broker(path, role="host") as broker:
            stored = broker.queue("orders").stats().length
    times.sort()
    minimum = options.kills * (_BEFORE + 2)
    indexes = {
        "min": 0,
        "p50": len(times) // 2,
        "p90": len(times) * 9 // 10,
        "max": len(times) - 1,
    }
    summary = ", ".join(f"{name} {times[at] * 1000:.0f} ms" for name, at in indexes.items())
    print(f"{len(times)} kills, time to the next durable put: {summary}")
    print(f"{stored} messages stored, at least {minimum} expected")
    return 0 if stored >= minimum else 1


if __name__ == "__main__":
    sys.exit(main())
