"""`embedq put` counts headers when it forms its batches."""

import pytest

from embedq import Broker
from embedq.cli.line_input import BATCH_LINES
from embedq.limits import LIMITS, MIB


@pytest.mark.slow
@pytest.mark.parametrize("options", [["--lines"], ["--csv", "--columns", "text"]])
def test_put_splits_rows_whose_headers_would_exceed_a_batch(embedq, options):
    value = "x" * (LIMITS.header_bytes - 1)
    count = LIMITS.headers_bytes // LIMITS.header_bytes
    headers = [f"--header={number}={value}" for number in range(count)]
    rows = "x\n" * (BATCH_LINES - 1) + "x" * (3 * MIB)
    embedq.ok("put", "q", "-", *options, *headers, stdin=rows + "\n")
    with Broker(embedq.db) as broker:
        assert broker.queue("q").stats().stored == BATCH_LINES
