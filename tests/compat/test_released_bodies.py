"""A body that a release accepted and delivered is still delivered, with the same value."""

import json
import os
import subprocess
import sys
from contextlib import ExitStack

import pytest
from hypothesis import given, settings, strategies as st

from embedq import Broker
from tests.compat import body_cases
from tests.compat.body_cases import FIELDS, WRAPPERS

pytestmark = pytest.mark.slow
#: 0.2.0 changed the JSON of these models so that they validate. All their instances use that form.
NEW_JSON_FORM = {
    "json",
    "output alias",
    "computed, forbid",
    "computed, allow",
    "custom init",
    "custom dump",
}
FIELD_NAMES = st.sampled_from(list(FIELDS))


@pytest.fixture(scope="module")
def compare(release_envs):
    """A function that runs one case on every release and on the current code."""

    def run(field, value, wrappers):
        case = field, value, wrappers
        for process in releases:
            print(json.dumps(case), file=process.stdin, flush=True)
        first, *later = (json.loads(process.stdout.readline()) for process in releases)
        received = body_cases.deliver(broker, case)
        assert received.keys() >= first.keys()
        for each in later:
            assert received.keys() >= each.keys()
            expected = each if NEW_JSON_FORM & {field, *wrappers} else first | each
            assert {route: received[route] for route in expected} == expected
        return first | later[0]

    with ExitStack() as stack, Broker(":memory:") as broker:
        releases = []
        for version, env in release_envs.items():
            process = subprocess.Popen(
                [sys.executable, body_cases.__file__],
                env=env,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
            )
            releases.append(stack.enter_context(process))
            assert process.stdout.readline().strip() == version
        yield run


@pytest.mark.parametrize("wrapper", WRAPPERS)
def test_every_container(compare, wrapper):
    for field in ("int", "dict", "json"):
        assert compare(field, field, [wrapper])


@settings(max_examples=5000 if os.environ.get("EMBEDQ_TEST_LONG") else 200, derandomize=True)
@given(FIELD_NAMES, st.none() | FIELD_NAMES, st.lists(st.sampled_from(list(WRAPPERS)), max_size=3))
def test_nested_and_mistyped_bodies(compare, field, value, wrappers):
    compare(field, value or field, wrappers)
