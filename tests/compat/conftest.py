"""Fixtures for the compatibility tests."""

from functools import cache

import pytest

from embedq.storage import vacancy
from tests import released
from tests.compat import old_files
from tests.compat.released_processes import released_process  # noqa: F401


@pytest.fixture(scope="session")
def old_file(tmp_path_factory, releases_folder, release_envs):
    """A function that returns the `OldFile` of a kind."""
    first = released.environment(releases_folder / "format-1", released.FORMAT_1_COMMIT)
    environments = {**release_envs, "format 1": first}
    return cache(lambda kind: old_files.write(tmp_path_factory.mktemp("old"), kind, environments))


@pytest.fixture
def location(request, store, path):
    """The path or URL of a store that does not exist yet, so that a release can create it."""
    return request.getfixturevalue("postgres_url") if store == "postgres" else path


@pytest.fixture(autouse=True)
def no_wait_for_old_workers(monkeypatch):
    """In these tests, all processes of the earlier release have exited."""
    monkeypatch.setattr(vacancy, "FILE_S", 0)
    monkeypatch.setattr(vacancy, "POSTGRES_S", 0)
