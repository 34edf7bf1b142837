"""The PostgreSQL store of each release opens whole."""

import pytest

from tests.app.postgres_cluster import execute
from tests.compat import old_files
from tests.compat.stores import POSTGRES_RELEASES as RELEASES, with_current_format
from tests.released import FORMATS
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


def schema_of(url):
    return layout(url), execute(url, DEFINITIONS)


def test_store_of_every_format_opens(postgres, release_envs, tmp_path):
    """The formats share one case, because CI runs only the first case of a slow test."""
    for number, release in FORMATS.items():
        if release in RELEASES:
            old = old_files.write(tmp_path, release, release_envs, url := postgres.new_schema())
            assert ("format", str(number)) in layout(url)
            old.assert_whole(url)


@pytest.mark.parametrize("release", with_current_format())
def test_released_format_is_unchanged(released_process, release, postgres, postgres_url):
    """A change to the schema needs a new format, so that existing stores are migrated."""
    with released_process(release, postgres_url, "host") as process:
        process("broker.stop()")
    host(new := postgres.new_schema())
    assert schema_of(new) == schema_of(postgres_url)


@pytest.mark.parametrize("release", RELEASES)
def test_store_migrates_whole(postgres, postgres_url, release_envs, tmp_path, release):
    old = old_files.write(tmp_path, f"{release} killed", release_envs, postgres_url)
    assert ("format", str(old.format)) in layout(postgres_url)
    old.assert_whole(postgres_url)
    host(new := postgres.new_schema())
    assert layout(postgres_url) == layout(new)
