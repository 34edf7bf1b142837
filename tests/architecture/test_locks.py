"""Rules for locks, which a signal handler or a forked child could otherwise deadlock on."""

from __future__ import annotations

import re
from pathlib import Path

from embedq.support.locks import new_lock, wait_until_free

PACKAGE = Path(__file__).parents[2] / "embedq"
TAKEN = re.compile(r"with .*\bwriter\.lock\b.*:")
GUARDED = re.compile(r"with (\S+\bwriter|writer)\.entry, \1\.lock:")


def test_writer_lock_is_always_taken_with_the_reentry_guard() -> None:
    taken = {
        f"{path.relative_to(PACKAGE)}: {line.strip()}"
        for path in PACKAGE.rglob("*.py")
        for line in path.read_text("utf-8").splitlines()
        if TAKEN.search(line)
    }
    assert taken
    assert {each for each in taken if not GUARDED.search(each)} == set()


#: A lock from `threading`, unless it is a one-shot signal, which is acquired on the next line.
PLAIN = re.compile(
    r"^ *(\S+)(: .*)? = (threading\.)?(R?Lock|Condition)\(\)\n(?! *\1\.acquire\(\))", re.MULTILINE
)


def test_every_mutex_is_one_that_a_forked_child_releases() -> None:
    assert PLAIN.search("    self._lock = threading.Lock()\n    self._items = []\n")
    sources = [*PACKAGE.rglob("*.py"), *PACKAGE.with_name("transports").rglob("*.py")]
    found = [
        f"{path}: {each[0]}"
        for path in sources
        for each in PLAIN.finditer(path.read_text("utf-8"))
    ]
    assert found == [], "use new_lock() or new_rlock() from embedq.support.locks"


#: A `SimpleQueue`, and a later call of its `get` with arguments.
TIMED_GET = re.compile(r"\b_?(\w+)(?::| =) [\w.]*SimpleQueue\b(?s:.*)\1\.get\((?!\))")


def test_no_wait_depends_on_the_timeout_of_a_simple_queue() -> None:
    assert TIMED_GET.search("items: SimpleQueue[int]\nself._items.get(timeout=1)")
    sources = [*PACKAGE.rglob("*.py"), *PACKAGE.with_name("transports").rglob("*.py")]
    texts = {path: path.read_text("utf-8") for path in sources}
    found = [
        path for path, text in texts.items() if "SimpleQueue" in text and TIMED_GET.search(text)
    ]
    # In these files, the next signal or other event ends a wait that has missed its timeout.
    # `Signals` must use the queue, which gevent patches even if it does not patch threads.
    allowed = {
        PACKAGE / x for x in ("workers/shutdown.py", "cli/commands/dev.py", "node/sidecar.py")
    }
    assert set(found) == allowed, "the call can miss its timeout; use embedq.support.wakeup"


def test_polling_a_busy_lock_ends_so_that_the_caller_can_queue() -> None:
    lock = new_lock()
    with lock:
        wait_until_free(lock)
        assert lock.locked()
