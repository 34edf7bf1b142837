"""An unusable database path raises an embedq error that names the path."""

from pathlib import Path

import pytest

from embedq import Broker, EmbedqError
from tests.platforms import needs


@pytest.mark.parametrize(
    "path",
    [
        "file/q.db",
        "file/inner/q.db",
        "folder",
        # On Windows, the constructor refuses these; see tests/storage/test_portability.py.
        pytest.param("n" * 300 + ".db", marks=needs("paths longer than MAX_PATH")),
        pytest.param("n" * 300 + "/q.db", marks=needs("paths longer than MAX_PATH")),
    ],
)
def test_unusable_path_is_named_with_a_hint(tmp_path: Path, path: str) -> None:
    (tmp_path / "file").touch()
    (tmp_path / "folder").mkdir()
    broker = Broker(tmp_path / path)
    with pytest.raises(EmbedqError, match=path[-6:].replace("/", r"[/\\]+")) as caught:
        broker.queue("orders").put("x")
    assert caught.value.hint
    broker.stop()
