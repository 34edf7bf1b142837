"""Measure the latency of healthy clients while others misbehave, on a local test host.

Usage: `python tools/swarm.py`. The scenario is in tests/net/swarm.py.
"""

from __future__ import annotations

import argparse
import os
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
# Allow running from a checkout that is not installed.
sys.path.insert(0, str(ROOT))

from tests.net.swarm import Healthy, healthy, loaded_host, resident_mib, sockets, swarm  # noqa: E402

NAMES = ("SSPQ", "PHPMQ", "MMQP", "TMQ")


def main(argv: list[str] | None = None) -> int:
    """Measure without and with offenders. Return 1 if a healthy client failed."""
    parser = argparse.ArgumentParser(
        prog="swarm.py", description="Measure listener latency under misbehaving clients."
    )
    parser.add_argument("--count", type=int, default=20, help="offenders per kind and protocol")
    parser.add_argument("--rounds", type=int, default=5, help="number of rounds")
    parser.add_argument("--alone", type=float, default=10.0, help="seconds without offenders")
    parser.add_argument("--nice", type=int, default=0, help="niceness in the offenders, 0 to 19")
    parser.add_argument("--pause", type=float, default=0.02, help="seconds between round trips")
    options = parser.parse_args(argv)
    with tempfile.TemporaryDirectory() as folder, loaded_host(Path(folder)) as (host, broker):
        base = sockets(host)
        command_prefix = ("nice", "-n", str(options.nice)) if options.nice else ()
        with healthy(host.addresses, options.pause) as baseline:
            time.sleep(options.alone)
        with healthy(host.addresses, options.pause) as among:
            for number in range(options.rounds):
                found = swarm(host, broker, options.count, command_prefix=command_prefix)
                print(
                    f"swarm {number + 1}: {sum(found.closed.values())} offenders disconnected, "
                    f"{found.cut} cut, {found.refused} refused, {found.faulty} at fault; "
                    f"leased {found.leased}, lost {found.lost}, {resident_mib(host):.0f} MiB; "
                    f"CPU {found.host_cpu_s:.1f} s in the host, "
                    f"{found.offenders_cpu_s:.1f} s in the offenders",
                    flush=True,
                )
        time.sleep(1)
        print(f"sockets before {base}, after {sockets(host)}; load {os.getloadavg()[0]:.1f}\n")
    print("| healthy client | round trips | p50 ms | p99 ms | max ms |")
    print("| --- | --- | --- | --- | --- |")
    for name, before, meanwhile in zip(NAMES, baseline, among, strict=True):
        print(row(f"{name}, alone", before.latencies_s))
        print(row(f"{name}, among offenders", meanwhile.latencies_s))
    failed: list[Healthy] = [each for each in (*baseline, *among) if each.broken]
    for each in failed:
        print(f"FAILED: {each.broken}")
    return int(bool(failed))


def row(name: str, latencies_s: Sequence[float]) -> str:
    """Format one client's latencies as a table row."""
    ordered = sorted(1000 * each for each in latencies_s)
    marks = (len(ordered) // 2, 99 * len(ordered) // 100, -1)
    cells = [f"{ordered[at]:.1f}" for at in marks] if ordered else ["–"] * 3
    return f"| {name} | {len(ordered):,} | {' | '.join(cells)} |"


if __name__ == "__main__":
    sys.exit(main())
