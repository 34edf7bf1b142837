"""Everything that the last release's tests need besides documented names.

A few fixtures reach into the implementation, so pruning would remove every test that uses them.
`adapt` rewrites them to use the public API. The other private names are listed here.
"""

import re
import shutil
from pathlib import Path

#: The undocumented names that the shared fixtures need, to start programs and to clean up.
HARNESS_NAMES = {
    "embedq.app.broker._brokers",
    "embedq.cli.database",
    "embedq.cli.program.program",
    "embedq.message.Draft",
    "embedq.platform.permissions.restrict",
    "embedq.platform.process_tree.kill_trees",
    "embedq.platform.processes.process_table",
    "embedq.platform.processes.python_command",
    "embedq.storage.disk.lockfile.owner_of",
    "embedq.storage.postgres.driver._session_proxies",
    "embedq.storage.postgres.store.open_postgres_store",
    "embedq.testing.database.RecordingStore",
    # The types of documented fields.
    "embedq.lifecycle.Outcome",
    "embedq.lifecycle.Reason",
    # The targets of entry points.
    "embedq_transports.phpmq.PHPMQ",
    "embedq_transports.zbus.ZBUS",
}
#: The attributes that the adapted fixtures of `tests/workers` lack, as does any of `manager`.
REMOVED_ATTRIBUTES = {"backend", "engine", "leases", "managers", "pools", "prefetching", "server"}
#: The helpers that `consumer_fixtures.py` omits.
REMOVED_NAMES = {"tests.workers.conftest.consumer_env"}

#: A definition for the source of generated programs, in one line.
IS_WORKER = (
    "import multiprocessing; "
    "is_worker = lambda: multiprocessing.current_process().name.startswith('embedq-worker-')"
)
#: For each file, regular expressions and their replacements.
EDITS = {
    "tests/storages.py": {
        r"        from embedq.storage.postgres import .*?yield self._url": (
            "        yield self._server.new_schema()"
        ),
    },
    "tests/workers/test_hook_loading.py": {
        r"from embedq.workers.worker_context import \*": IS_WORKER,
    },
    "tests/workers/process_app.py": {
        r"from embedq.workers.worker_context import is_worker": IS_WORKER,
        r"import os\n": "import multiprocessing\nimport os\n",
        r"        for notice in self.notices:.*?\n\n": "\n",
        r"    def pools\(.*?(?=        self.seen.update\(found\))": (
            "    def pids(self):\n"
            "        children = multiprocessing.active_children()\n"
            "        found = [each.pid for each in children if 'embedq-worker-' in each.name]\n"
        ),
    },
}


def adapt(root):
    """Make the fixtures of the release in `root` independent of the implementation."""
    fixtures = Path(__file__).with_name("consumer_fixtures.py")
    shutil.copy(fixtures, root / "tests/workers/conftest.py")
    for name, edits in EDITS.items():
        source = (root / name).read_text("utf-8")
        for pattern, replacement in edits.items():
            source, count = re.subn(pattern, replacement, source, flags=re.DOTALL)
            if count != 1:
                raise LookupError(
                    f"{name} of the last release has {count} matches for {pattern!r}; expected 1. "
                    "Correct EDITS in tests/last_release/harness.py"
                )
        (root / name).write_text(source, "utf-8")
