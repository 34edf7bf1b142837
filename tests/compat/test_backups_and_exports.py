"""The backups and exports that a release has made restore whole.

tests/cli/test_import.py imports the exports of a release's SQLite file.
"""

import sys

import pytest

from embedq.support.database_url import parse_url
from tests import processes
from tests.cli.conftest import Command
from tests.compat import old_files
from tests.compat.stores import POSTGRES_RELEASES
from tests.released import VERSIONS

pytestmark = pytest.mark.slow


@pytest.fixture
def run_command(release_envs, release, tmp_path):
    """A function that runs the release's `embedq` command on a database."""

    def run(location, *arguments):
        command = [sys.executable, "-m", "embedq", "--db", location, *arguments]
        processes.run(command, cwd=tmp_path, env=release_envs[release], check=True)

    return run


@pytest.mark.parametrize("release", VERSIONS)
def test_backup_of_a_file_opens_whole(old_file, release, run_command, path):
    old, backup = old_file(release), path.with_name("backup.db")
    run_command(old.copy_to(path), "backup", backup)
    old.assert_whole(backup)


@pytest.mark.parametrize("release", POSTGRES_RELEASES)
def test_restored_pg_dump_opens_whole(postgres, postgres_url, release_envs, release, tmp_path):
    old = old_files.write(tmp_path, release, release_envs, postgres_url)
    schema = parse_url(postgres_url).schema
    postgres.dump(schema)
    postgres.restore(schema)
    old.assert_whole(postgres_url)


def exported(command, *options):
    """Return the fields of the records in `orders` that an import preserves."""
    rows = command.lines("export", "orders", *options)
    return [(row["body"], row["headers"], row.get("reason")) for row in rows]


@pytest.mark.parametrize("release", POSTGRES_RELEASES)
def test_exports_of_postgres_are_imported(postgres, release_envs, release, run_command, tmp_path):
    source = old_files.write(tmp_path, release, release_envs, postgres.new_schema()).path
    for suffix in ("jsonl", "csv", "sqlite"):
        target = Command(postgres.new_schema())
        for name, options in {"messages": [], "dead": ["--dead"]}.items():
            file = tmp_path / f"{name}.{suffix}"
            run_command(source, "export", "orders", *options, "-o", file)
            target.ok("import", str(file))
        assert exported(target) == [("retry", {}, None), ("waiting", {"k": "v"}, None)]
        assert exported(target, "--dead") == [("dead", {}, "rejected")]
