"""Mutated inputs produce only documented outcomes, and no message is lost or left leased.

EMBEDQ_TEST_LONG=1 raises the total to 100,000 inputs.
"""

from __future__ import annotations

import os
import random
import subprocess
import sys
from itertools import islice
from pathlib import Path

import pytest

from embedq_transports.mmqp.requests import Send, encode_request
from tests.fuzzing import harness
from tests.fuzzing.campaign import campaign
from tests.fuzzing.dialects import DIALECTS
from tests.fuzzing.fake_transport import FakeTransport
from tests.fuzzing.mutations import mutated
from tests.fuzzing.planted import FAULTS

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[2]
COUNT = 100_000 // len(DIALECTS) if os.environ.get("EMBEDQ_TEST_LONG") else 2_000


@pytest.mark.parametrize("protocol", DIALECTS)
def test_mutated_inputs_have_only_documented_outcomes(protocol):
    report = campaign(protocol, COUNT, seed=20_261)
    assert report.problems == []
    assert report.inputs == COUNT
    seen = set(report.outcomes)
    assert {"end", "protocol", "reset"} <= seen
    # The inputs must reach several different error paths.
    assert len(seen & DIALECTS[protocol]().faults) >= 3


def test_the_same_seed_gives_the_same_inputs():
    seeds = DIALECTS["phpmq"]().seeds()
    first, again, other = (list(islice(mutated(seeds, s, 50), 50)) for s in (1, 1, 2))
    assert first == again != other


def test_send_after_the_server_eof_is_expected_in_the_store(monkeypatch):
    request = encode_request(Send("q", b"hello"))
    # Deliver the second request after the server has sent EOF.
    monkeypatch.setattr(
        harness, "pieces", lambda _rng, data: [data[: len(request)], data[len(request) :]]
    )
    is_late = property(lambda line: bool(line.taken) and not line.ended_by_server)
    monkeypatch.setattr(FakeTransport, "is_paused", is_late)
    monkeypatch.setattr(random.Random, "random", lambda _rng: 0.0)  # read, then half-close
    one = harness.Round(DIALECTS["mmqp"](), [request * 2], seed=1)
    assert one.run() == []
    assert one.outcomes == {"end": 1}


def test_every_planted_fault_is_found():
    done = subprocess.run(
        [sys.executable, "tools/fuzz_transports.py", "--self-test"],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
        timeout=240,
    )
    assert done.stdout.splitlines() == [f"{name}: found" for name in FAULTS], done.stderr
    assert done.returncode == 0
