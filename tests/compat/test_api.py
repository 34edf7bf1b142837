"""Names, signatures, error codes, events and CLI flags of the releases still exist."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.released import VERSIONS


def describe(folder, env=None):
    command = [sys.executable, Path(__file__).with_name("describe_api.py")]
    return json.loads(subprocess.check_output(command, cwd=folder, env=env, timeout=120))


def breaking_changes(released, current):
    for name, old in released.items():
        if name not in current:
            yield f"{name} was removed"
        elif old is not None:
            new = current[name] or {}
            for key, parameter in old.items():
                if key not in new or parameter["position"] not in {None, new[key]["position"]}:
                    yield f"{name}: {key} was removed or moved"
            for key, parameter in new.items():
                if parameter["required"] and not old.get(key, {}).get("required"):
                    yield f"{name}: {key} became required"


@pytest.fixture(scope="module")
def current(tmp_path_factory):
    return describe(tmp_path_factory.mktemp("current"))


@pytest.mark.spark
@pytest.mark.parametrize("version", VERSIONS)
def test_released_api_is_intact(tmp_path, release_envs, current, version):
    released = describe(tmp_path, release_envs[version])
    assert released["file"] != current["file"]
    assert list(breaking_changes(released["api"], current["api"])) == []


@pytest.mark.parametrize(
    "current",
    [
        {},
        {"put": {}},
        {"put": {"body": {"position": 1, "required": False}}},
        {"put": {"body": {"position": 0, "required": True}}},
    ],
)
def test_breaking_change_is_detected(current):
    released = {"put": {"body": {"position": 0, "required": False}}}
    assert len(list(breaking_changes(released, current))) == 1
