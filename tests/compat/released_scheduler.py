"""A worker of any release since 0.5.0. Each input line calls a method of `broker.jobs`.

Usage: released_scheduler.py DATABASE ROLE
"""

import sys

from embedq import Broker

broker = Broker(sys.argv[1], role=sys.argv[2])
broker.job(abs, name="work")
with broker:
    print("ready", flush=True)  # noqa: T201
    for line in sys.stdin:
        method, *arguments = line.split()
        getattr(broker.jobs, method)(*arguments)
        broker.jobs.scheduler.run_due()
        print(*[each.name for each in broker.jobs.schedules()], flush=True)  # noqa: T201
