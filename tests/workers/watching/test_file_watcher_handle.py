"""On Windows, the file watcher closes its directory handle exactly once."""

from unittest.mock import Mock

from embedq.workers.watching.file_watcher import FileWatcher
from tests.platforms import windows_only


@windows_only
def test_handle_is_closed_once_if_the_emitter_has_stopped_itself(tmp_path, monkeypatch):
    from watchdog.observers import read_directory_changes as emitters

    close = Mock(wraps=emitters.close_directory_handle)
    monkeypatch.setattr(emitters, "close_directory_handle", close)
    watcher = FileWatcher([tmp_path], print)
    assert watcher.open() is None
    (emitter,) = watcher._observer.emitters
    emitter.stop()  # as after the folder is deleted
    watcher.close()
    close.assert_called_once()
