"""Each group completes each message once or has a dead letter, throughout an application's life.

`tests.app.application_model` generates the steps. EMBEDQ_TEST_LONG=1 runs 200 seeds on each store,
and EMBEDQ_TEST_SEEDS=17 or EMBEDQ_TEST_SEEDS=200-999 selects others.
"""

import itertools
import json
import os
import sys

import pytest

from embedq.cli import database
from tests import processes
from tests.app.application_model import Scenario
from tests.released import ROOT

LONG = bool(os.environ.get("EMBEDQ_TEST_LONG"))
FIRST, _, LAST = os.environ.get("EMBEDQ_TEST_SEEDS", "0-199" if LONG else "0-11").partition("-")
SEEDS = range(int(FIRST), int(LAST or FIRST) + 1)
#: CI runs only the first case on each store, so a case has several seeds and both roles.
CASES = [SEEDS[index : index + 4] for index in range(0, len(SEEDS), 4)]

#: Prints the version of embedq, and the first mismatch for each (features, range of seeds).
FIND_MISMATCHES = """
import itertools, json, sys
import embedq
from tests.app.application_model import Mismatch, Scenario

paths = (f"{number}.db" for number in itertools.count())

def first_mismatch(features, seeds):
    for seed in range(*seeds):
        try:
            Scenario(seed, "host", paths.__next__, ".", features).run()
        except Mismatch as error:
            return "\\n".join([str(error), *error.__notes__])

found = [first_mismatch(set(features), seeds) for features, seeds in json.loads(sys.argv[1])]
print(json.dumps([embedq.__version__, found]))
"""


@pytest.mark.slow
@pytest.mark.essential(cases=1)
@pytest.mark.parametrize("seeds", CASES, ids=lambda seeds: f"{seeds[0]}-{seeds[-1]}")
def test_application_matches_the_model(storage, seeds, tmp_path, request, monkeypatch):
    monkeypatch.setattr(database, "WAIT_S", processes.TIMEOUT_S)
    if storage.is_postgres:
        new_database = request.getfixturevalue("postgres").new_schema
    else:
        new_database = (tmp_path / f"{number}.db" for number in itertools.count()).__next__
    for seed, role in itertools.product(seeds, ["host", "client"]):
        Scenario(seed, role, new_database, tmp_path).run()


def find_mismatches(release_envs, release, searches, folder):
    env = dict(release_envs[release])
    env["PYTHONPATH"] += f"{os.pathsep}{ROOT}"
    done = processes.run(
        [sys.executable, "-c", FIND_MISMATCHES, json.dumps(searches)],
        cwd=folder,
        env=env,
        capture_output=True,
        text=True,
        timeout=4 * processes.TIMEOUT_S,
    )
    assert done.returncode == 0, done.stderr
    version, found = json.loads(done.stdout)
    assert version == release
    return found


@pytest.mark.slow
def test_model_finds_each_fault_of_release_0_6_0(release_envs, tmp_path):
    features = ["redrive", "backlog", "retry"]
    searches = [([], (0, 5)), *(([feature], (0, 10)) for feature in features)]
    without_features, *found = find_mismatches(release_envs, "0.6.0", searches, tmp_path)
    # The release passes without the features, so each mismatch is caused by its feature.
    assert without_features is None
    for feature, text in zip(features, found, strict=True):
        assert f"as host, with the features ['{feature}']" in str(text)
        assert "broker.start()" in text


@pytest.mark.slow
def test_model_finds_each_fault_of_release_0_7_0(release_envs, tmp_path):
    # Timing can hide a fault in one seed. Each search starts at a seed that usually finds it.
    searches = [(["keys", "redrive"], (7, 100)), (["changes"], (0, 100))]
    order, concurrency = find_mismatches(release_envs, "0.7.0", searches, tmp_path)
    assert str(order).startswith(("order of key", "printed"))
    assert str(concurrency).startswith("peak concurrency")
