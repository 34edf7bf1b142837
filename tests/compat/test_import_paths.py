"""The modules of the released `embedq.jobs` can be imported by their released paths."""

import importlib
import subprocess
from pathlib import Path

import pytest


def test_released_job_modules_are_importable():
    command = ["git", "ls-tree", "--name-only", "cd9a76a8", "embedq/jobs/"]
    files = subprocess.check_output(command, cwd=Path(__file__).parents[2], text=True).split()
    names = {Path(each).stem for each in files} - {"__init__", "races"}
    assert len(names) > 30
    for name in names:
        module = importlib.import_module(f"embedq.jobs.{name}")
        assert importlib.import_module(module.__name__) is module


def test_unknown_module_is_not_found():
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module("embedq.jobs.missing")
