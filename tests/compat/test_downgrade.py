"""A release that has the current format hosts a database that the current code wrote."""

import json
import sys

import pytest

from tests import processes
from tests.compat import old_files
from tests.compat.stores import with_current_format
from tests.released import ROOT

pytestmark = pytest.mark.slow

CHECK = """
import json, sys, embedq
root, release, location, fields = sys.argv[1:]
assert embedq.__version__ == release
sys.path.insert(0, root)
from tests.compat.old_files import OldFile
OldFile(location, *json.loads(fields), env={}).assert_whole(location)
"""


@pytest.mark.parametrize("store", ["sqlite", pytest.param("postgres", marks=pytest.mark.system)])
@pytest.mark.parametrize("release", with_current_format())
def test_release_hosts_a_database_of_the_current_code(tmp_path, location, release_envs, release):
    # Without an environment, the current code writes what the release can read.
    new = old_files.write(tmp_path, f"{release} killed", {release: None}, location)
    fields = json.dumps([new.format, new.features, new.ids])
    command = [sys.executable, "-c", CHECK, ROOT, release, location, fields]
    processes.run(command, cwd=tmp_path, env=release_envs[release], check=True, timeout=180)
