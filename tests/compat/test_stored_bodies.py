"""A body that a release has stored arrives with the value that the release would deliver."""

import json
import os
import random
import sys
from itertools import product

import pytest

from embedq import Broker
from tests import processes
from tests.compat import stored_bodies
from tests.compat.stored_bodies import FIELDS, WRAPPERS
from tests.compat.stores import stores_since

pytestmark = pytest.mark.slow

RANDOM_CASES = 5000 if os.environ.get("EMBEDQ_TEST_LONG") else 200
#: For each container, a release can deliver these.
SIMPLE_FIELDS = ("int", "dict", "json")


def simple_cases():
    return [[field, field, [wrapper]] for field, wrapper in product(SIMPLE_FIELDS, WRAPPERS)]


def nested_and_mistyped_cases():
    rng = random.Random(0)
    for _ in range(RANDOM_CASES):
        field, other = rng.choices(list(FIELDS), k=2)
        yield [field, rng.choice([field, other]), rng.choices(list(WRAPPERS), k=rng.randint(0, 3))]


@pytest.mark.parametrize(("release", "store"), stores_since("0.1.0"))
def test_stored_bodies_keep_their_values(release_envs, release, location, tmp_path):
    done = processes.run(
        [sys.executable, stored_bodies.__file__, location],
        input=json.dumps([*simple_cases(), *nested_and_mistyped_cases()]),
        env=release_envs[release],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=180,
    )
    assert done.returncode == 0, done.stderr
    stored = json.loads(done.stdout)
    cases = [case for case, _, _ in stored]
    assert [case for case in simple_cases() if case not in cases] == []
    with Broker(location, durability="normal") as broker:
        for case, consumer, expected in stored:
            assert stored_bodies.receive(broker, case, consumer) == expected, (case, consumer)
