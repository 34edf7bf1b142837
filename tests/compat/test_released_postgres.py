"""The PostgreSQL stores and processes of each release work with the current code."""

import sys
from functools import partial

import pytest

from tests.app.postgres_cluster import execute, on_another_machine
from tests.compat import mixed_versions, old_files
from tests.compat.stores import (
    POSTGRES_RELEASES as RELEASES,
    WITH_OLDER_FORMAT,
    with_current_format,
)
from tests.processes import run
from tests.released import FORMATS, since
from tests.storage.postgres_layout import host, layout

#: What `layout` omits: the functions, constraints and storage parameters.
DEFINITIONS = """
WITH own AS (SELECT oid FROM pg_namespace WHERE nspname=current_schema())
SELECT proname,replace(pg_get_functiondef(oid),current_schema()||'.','') FROM pg_proc
WHERE pronamespace IN (TABLE own)
UNION ALL SELECT conname,pg_get_constraintdef(oid) FROM pg_constraint
WHERE connamespace IN (TABLE own)
UNION ALL SELECT relname,concat_ws(' ',relreplident,reloptions) FROM pg_class
WHERE relnamespace IN (TABLE own) ORDER BY 1,2
"""
#: By name: a test with a host and a client, and the releases that can run it.
SCENARIOS = {
    "debounce, logs and failure handlers": (
        mixed_versions.check_debounce_logs_and_failure_handlers,
        since("0.5.0"),
    ),
    "messages": (mixed_versions.check_messages, RELEASES),
    "killed client": (
        mixed_versions.check_killed_client,
        RELEASES,
    ),
    "jobs": (
        mixed_versions.check_jobs,
        RELEASES,
    ),
    "workflow": (mixed_versions.check_workflow, RELEASES),
}
FAILOVERS = {
    "takeover": (
        mixed_versions.check_takeover,
        with_current_format(),
    ),
    "job state": (mixed_versions.check_job_state, RELEASES),
    "refused takeover": (
        mixed_versions.check_refused_takeover,
        WITH_OLDER_FORMAT,
    ),
}


def each_scenario(scenarios, releases):
    """Parametrize a test with each release, and the scenarios that it can run."""
    cases = [
        pytest.param(release, scenario, id=f"{release}-{name}")
        for release in releases
        for name, (scenario, supported) in scenarios.items()
        if release in supported
    ]
    return pytest.mark.parametrize(("start", "scenario"), cases, indirect=["start"])


def schema_of(url):
    return layout(url), execute(url, DEFINITIONS)


def test_store_of_every_format_opens(postgres, release_envs, tmp_path):
    """The formats share one case, because CI runs only the first case of a slow test."""
    for number, release in FORMATS.items():
        if release in RELEASES:
            old = old_files.write(tmp_path, release, release_envs, url := postgres.new_schema())
            assert ("format", str(number)) in layout(url)
            old.assert_whole(url)


@pytest.mark.parametrize("start", with_current_format(), indirect=True)
def test_released_format_is_unchanged(start, postgres, postgres_url):
    """A change to the schema needs a new format, so that earlier releases refuse the store."""
    start("old", "host", postgres_url)
    host(new := postgres.new_schema())
    assert schema_of(new) == schema_of(postgres_url)


@pytest.mark.parametrize("release", RELEASES)
def test_store_migrates_whole(postgres, postgres_url, release_envs, tmp_path, release):
    old = old_files.write(tmp_path, f"{release} killed", release_envs, postgres_url)
    assert ("format", str(old.format)) in layout(postgres_url)
    old.assert_whole(postgres_url)
    host(new := postgres.new_schema())
    assert layout(postgres_url) == layout(new)

    if release in WITH_OLDER_FORMAT:
        command = [sys.executable, old_files.APPLICATION, postgres_url]
        done = run(command, cwd=tmp_path, env=old.env, capture_output=True, check=False)
        assert b"SchemaTooNew" in done.stderr


@pytest.mark.parametrize(
    ("start", "migrates"),
    [(release, release in WITH_OLDER_FORMAT) for release in RELEASES],
    indirect=["start"],
)
def test_leases_survive_a_failover_that_migrates_the_store(start, migrates, postgres_url):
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
    assert (layout(postgres_url) != before) == migrates
    assert start("old", "auto", postgres_url)("jobs.get(20).body") == "after"


@mixed_versions.BOTH_WAYS
@each_scenario(SCENARIOS, RELEASES)
def test_host_and_client_of_different_versions(start, postgres_url, scenario, first, second):
    scenario(partial(start, path=postgres_url), first, second)


@mixed_versions.BOTH_WAYS
@each_scenario(SCENARIOS, since("0.5.0"))
def test_client_reaches_a_host_of_the_other_version_through_postgres(
    start,
    postgres_url,
    scenario,
    first,
    second,
):
    def start_without_a_port(version, role):
        process = start(version, role, on_another_machine(postgres_url), EMBEDQ_ENDPOINT="off")
        assert role == "host" or process("broker.backend.route") == "database"
        return process

    scenario(start_without_a_port, first, second)


@each_scenario(FAILOVERS, RELEASES)
def test_failover_between_versions(start, postgres_url, scenario):
    scenario(partial(start, path=postgres_url))
