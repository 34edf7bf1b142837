"""The PostgreSQL stores and processes of each release work with the current code."""

import sys
from functools import partial

import pytest

from tests.compat import old_files
from tests.compat.stores import POSTGRES_RELEASES as RELEASES
from tests.ipc import test_released as on_a_file
from tests.ipc.test_released import start  # noqa: F401
from tests.processes import run
from tests.storage.test_postgres_migration import host, layout


@pytest.mark.parametrize("release", RELEASES)
def test_store_migrates_whole(postgres, postgres_url, release_envs, tmp_path, release):
    old = old_files.write(tmp_path, f"{release} killed", release_envs, postgres_url)
    assert ("format", str(old.format)) in layout(postgres_url)
    old.assert_whole(postgres_url)
    host(new := postgres.new_schema())
    assert layout(postgres_url) == layout(new)

    command = [sys.executable, old_files.APPLICATION, postgres_url]
    done = run(command, cwd=tmp_path, env=old.env, capture_output=True, check=False)
    assert b"SchemaTooNew" in done.stderr


@pytest.mark.parametrize("start", RELEASES, indirect=True)
def test_leases_survive_a_failover_that_migrates_the_store(start, postgres_url):  # noqa: F811
    old_host = start("old", "host", postgres_url)
    clients = [start("old", "client", postgres_url), start("new", "auto", postgres_url)]
    before = layout(postgres_url)
    old_host("jobs.put_many(['a', 'b'])")
    for client in clients:
        client("(d := jobs.get(20)).body")
    old_host.kill()
    for client in clients:
        client("d.ack(), jobs.put('after')")
    assert clients[0]("broker.stats().epoch, jobs.stats().stored") == [2, 2]
    assert layout(postgres_url) != before
    assert start("old", "auto", postgres_url)("jobs.get(20).body") == "after"


@on_a_file.BOTH_WAYS
@pytest.mark.parametrize("start", RELEASES, indirect=True)
@pytest.mark.parametrize(
    "scenario",
    [
        on_a_file.test_client_works_with_a_host_of_the_other_version,
        on_a_file.test_host_redelivers_after_a_client_of_the_other_version_is_killed,
        on_a_file.test_jobs_limits_and_schedules_work_with_a_host_of_the_other_version,
        on_a_file.test_workflow_runs_with_a_host_of_the_other_version,
    ],
    ids=["messages", "killed client", "jobs", "workflow"],
)
def test_host_and_client_of_different_versions(start, postgres_url, scenario, first, second):  # noqa: F811
    scenario(partial(start, path=postgres_url), first, second)


@pytest.mark.parametrize("start", RELEASES, indirect=True)
@pytest.mark.parametrize(
    "scenario",
    [
        on_a_file.test_job_state_survives_a_failover_that_migrates_the_file,
        on_a_file.test_refused_takeover_keeps_leases_and_messages,
    ],
    ids=["job state", "refused takeover"],
)
def test_failover_between_versions(start, postgres_url, scenario):  # noqa: F811
    scenario(partial(start, path=postgres_url))
