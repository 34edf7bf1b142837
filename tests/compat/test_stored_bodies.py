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
#: These fields are stored in every container.
SIMPLE_FIELDS = ("int", "dict", "json")


def simple_cases():
    return [[field, field, [wrapper]] for field, wrapper in product(SIMPLE_FIELDS, WRAPPERS)]


def is_refused(release, case):
    """Return whether a release refuses a simple case. 0.2.0 refused bodies that JSON changes."""
    field, _, (wrapper,) = case
    return release == "0.2.0" and (
        wrapper == "excluded"
        or (field == "dict" and wrapper not in {"list", "dict", "any"})
        or (field, wrapper) == ("json", "custom dump")
    )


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
    for case in simple_cases():
        assert (case not in cases) == is_refused(release, case), case
    with Broker(location, durability="normal") as broker:
        for case, consumer, expected in stored:
            assert stored_bodies.receive(broker, case, consumer) == expected, (case, consumer)
