"""A copy of a release's files issues no id twice, however often it is restored."""

import shutil

import pytest

from embedq import Broker
from tests.released import VERSIONS


@pytest.mark.slow
@pytest.mark.parametrize("release", VERSIONS)
def test_files_that_are_restored_twice_repeat_no_seq(old_file, release, path):
    old, seqs = old_file(release).path, []
    for _ in range(3):
        for suffix in ("", ".lock"):
            shutil.copy(f"{old}{suffix}", f"{path}{suffix}")
        with Broker(path, durability="normal") as broker:
            seqs.append(broker.queue("new").put(b"").seq)
    assert seqs == sorted(set(seqs))
