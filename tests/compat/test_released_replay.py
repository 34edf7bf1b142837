"""The workflows that 0.10.0 has left waiting, failed or in a backoff repeat no effect."""

import json
import subprocess
import sys

import pytest

from embedq import JobFailed
from tests.compat import replay_programs
from tests.compat.stores import stores_of
from tests.processes import TIMEOUT_S

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("release", "store"), stores_of(["0.10.0"]))
def test_workflows_finish_under_changed_code(tmp_path, location, release_envs, release):
    command = [sys.executable, replay_programs.__file__, str(location)]
    output = subprocess.check_output(command, cwd=tmp_path, env=release_envs[release], timeout=120)
    broker, _, effects = replay_programs.application(location, is_old=False)
    with broker:
        jobs = {name: broker.get_job(id_) for name, id_ in json.loads(output).items()}

        def finish(name):
            jobs[name].result(TIMEOUT_S)
            return [effects.pop() for _ in effects[:]]

        jobs["waiting"].signal("go")
        assert finish("waiting") == ["mail"]
        for name in ("step backoff", "job backoff"):
            assert jobs[name].run_now()
            assert finish(name) == ["ship"]
        assert broker.jobs.redrive([jobs["failed"].id])
        assert finish("failed") == ["ship"]
        for name in ("refunded", "refunded with a policy"):
            assert broker.jobs.redrive([jobs[name].id])
            with pytest.raises(JobFailed, match="step 'ship' is final"):
                finish(name)
            assert effects == []
            broker.jobs.redrive([jobs[name].id], reopen=["ship"])
            assert finish(name) == ["ship"]
