"""A device buffers its readings on disk, and uploads them in order when the server is reachable.

Usage: python store_and_forward.py COUNT [URL]

It takes COUNT readings. With a URL, it also uploads the buffer, and exits when that is empty.
"""

import json
import random
import sys
from datetime import UTC, datetime
from urllib.request import Request, urlopen

from embedq import Batch, Broker, RetryPolicy

Reading = dict[str, float]

broker = Broker("buffer.db")
# Without a limit on attempts or crashes, no outage or power cut dead-letters a reading.
retry = RetryPolicy(max_attempts=None, base="100ms", cap="1m")
readings = broker.queue("readings", Reading, retry=retry, max_crashes=0)


def upload(batch: Batch[Reading]) -> None:
    """Send consecutive readings. After an error, they are sent again before any later one."""
    # A batch is repeated if its response is lost, so the server must ignore ids that it has.
    rows = [{"id": delivery.id, **delivery.body} for delivery in batch.deliveries]
    request = Request(sys.argv[2], json.dumps(rows).encode(), {"Content-Type": "application/json"})  # noqa: S310
    with urlopen(request, timeout=30) as response:  # noqa: S310
        response.read()


def main() -> None:
    """Take the readings, and upload them if there is a URL."""
    if len(sys.argv) not in {2, 3}:
        sys.exit(__doc__)
    has_url = bool(sys.argv[2:])
    if has_url:
        readings.consumer(batch=100, batch_per_key=100, linger="1s")(upload)
    with broker:
        for _ in range(int(sys.argv[1])):
            reading = {"time": datetime.now(UTC).timestamp(), "celsius": random.gauss(20, 1)}
            readings.put(reading, ordering_key="sensor-1")  # on disk when it returns
        if has_url:
            readings.join()
        print(readings.stats().length, "readings in the buffer")


if __name__ == "__main__":
    main()
