"""Location, permissions and cleanup of the runtime directory."""

from __future__ import annotations

import errno
import os
import shutil
import subprocess
import sys
import tempfile
from contextlib import contextmanager
from pathlib import Path

import pytest

from embedq import Broker
from embedq.broker.host import open_engine
from embedq.errors import InsecurePermissions, InvalidOption, StoreFailed
from embedq.ipc import runtime_dir
from embedq.ipc.progress.table import ProgressTable
from embedq.platform.permissions import access_of, current_user, user_id
from embedq.version import __version__
from tests.platforms import WINDOWS, needs
from tests.processes import TIMEOUT_S

URL = "postgresql://db/shop"


@needs("Unix sockets")
def test_short_path_uses_a_directory_next_to_the_database() -> None:
    assert runtime_dir.resolve_runtime_dir("/data/shop.db") == Path("/data/shop.db.ipc")
    longest = "/" + "d" * (runtime_dir.MAX_SOCKET_PATH - len("/.ipc/123456789012.sock"))
    assert runtime_dir.resolve_runtime_dir(longest) == Path(longest + ".ipc")
    socket = runtime_dir.socket_path(runtime_dir.resolve_runtime_dir(longest), 10**12 - 1)
    assert len(os.fsencode(socket)) == runtime_dir.MAX_SOCKET_PATH


@pytest.mark.parametrize("env", [{}, {"XDG_RUNTIME_DIR": "/var/tmp"}])
@needs("Unix sockets")
def test_long_path_uses_a_hashed_directory(env: dict[str, str]) -> None:
    for length in range(runtime_dir.MAX_SOCKET_PATH - 30, 200):
        path = "/dd-missing/" + "d" * (length - 11)
        socket = runtime_dir.socket_path(runtime_dir.resolve_runtime_dir(path, env), 10**12 - 1)
        assert len(os.fsencode(socket)) <= runtime_dir.MAX_SOCKET_PATH
        if not str(socket).startswith("/dd"):
            parent = env.get("XDG_RUNTIME_DIR") or tempfile.gettempdir()
            assert socket.parent.parent == Path(parent) / f"embedq-{os.getuid()}"


@needs("unprivileged symbolic links")
def test_symlinked_paths_share_a_directory(tmp_path: Path) -> None:
    (tmp_path / "real").mkdir()
    (tmp_path / "link").symlink_to("real")
    assert runtime_dir.resolve_runtime_dir(
        tmp_path / "link/q.db"
    ) == runtime_dir.resolve_runtime_dir(tmp_path / "real/q.db")


@needs("Unix sockets")
def test_different_databases_have_different_directories() -> None:
    first, second = (
        runtime_dir.resolve_runtime_dir("/missing/" + "a" * 150, {}),
        runtime_dir.resolve_runtime_dir("/missing/" + "b" * 150, {}),
    )
    assert first != second
    assert first.parent == second.parent


def test_error_if_no_socket_path_fits(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(runtime_dir, "MAX_SOCKET_PATH", 20)
    with pytest.raises(StoreFailed, match="XDG_RUNTIME_DIR"):
        runtime_dir.resolve_runtime_dir("/data/shop.db", {})


@needs("Unix sockets")
def test_fallback_without_a_writable_temporary_directory(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def read_only() -> str:
        raise FileNotFoundError("No usable temporary directory found")

    monkeypatch.setattr(tempfile, "gettempdir", read_only)
    named = {"XDG_RUNTIME_DIR": "/var/tmp"}
    assert runtime_dir.resolve_runtime_dir("/missing/" + "a" * 150, named).is_relative_to(
        "/var/tmp"
    )
    assert runtime_dir.resolve_runtime_dir("/missing/" + "a" * 150, {}).is_relative_to("/tmp")


@needs("permission bits")
def test_directory_has_mode_0700(tmp_path: Path) -> None:
    folder = tmp_path / "q.db.ipc"
    before = os.umask(0o077)
    try:
        runtime_dir.create_runtime_dir(folder)
    finally:
        os.umask(before)
    assert folder.stat().st_mode & 0o777 == 0o700
    folder.chmod(0o755)
    runtime_dir.create_runtime_dir(folder)
    assert folder.stat().st_mode & 0o777 == 0o700


def test_parent_of_a_hashed_directory_is_private(tmp_path: Path) -> None:
    folder = tmp_path / f"embedq-{user_id()}" / "abc"
    runtime_dir.create_runtime_dir(folder)
    for each in (folder, folder.parent):
        assert access_of(each, each.stat()).mode == 0o700


@needs("unprivileged symbolic links")
def test_symlink_or_file_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "elsewhere").mkdir(mode=0o700)
    (tmp_path / "q.db.ipc").symlink_to("elsewhere")
    with pytest.raises(InsecurePermissions, match="link"):
        runtime_dir.create_runtime_dir(tmp_path / "q.db.ipc")
    (tmp_path / "file").write_bytes(b"")
    with pytest.raises(InsecurePermissions):
        runtime_dir.create_runtime_dir(tmp_path / "file")


@pytest.mark.skipif(WINDOWS or os.geteuid() != 0, reason="only on a root account")
def test_directory_of_another_user_is_rejected(tmp_path: Path) -> None:
    folder = tmp_path / "q.db.ipc"
    folder.mkdir()
    os.chown(folder, 4711, 4711)
    with pytest.raises(InsecurePermissions, match="4711"):
        runtime_dir.create_runtime_dir(folder)


def test_creation_error_raises_store_failed(tmp_path: Path) -> None:
    with pytest.raises(StoreFailed, match="missing"):
        runtime_dir.create_runtime_dir(tmp_path / "missing" / "q.db.ipc")


def test_unreadable_directory_raises_store_failed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object, **__: object) -> None:
        raise PermissionError(errno.EACCES, os.strerror(errno.EACCES))

    with monkeypatch.context() as patched:
        patched.setattr(Path, "iterdir", refuse)
        with pytest.raises(StoreFailed, match="Permission denied") as caught:
            runtime_dir.previous_sessions(tmp_path / "q.db")
    assert str(current_user()) in str(caught.value.hint)


@pytest.mark.parametrize("path", ["/", "/.."])
def test_root_directory_is_not_a_database_path(path: str) -> None:
    with pytest.raises(InvalidOption):
        runtime_dir.resolve_runtime_dir(path)


def test_only_stale_files_are_removed(tmp_path: Path) -> None:
    alive = ProgressTable.create(tmp_path, bytes(16))
    dead = tmp_path / f"{bytes(range(16)).hex()}.marks"
    dead.write_bytes(bytes(80))
    for name in ("3.sock", "4.sock", "other.txt"):
        (tmp_path / name).write_bytes(b"")
    gone = runtime_dir.remove_stale_files(tmp_path, 4)
    assert {each.name for each in gone} == {"3.sock", dead.name}
    assert {each.name for each in tmp_path.iterdir()} == {
        "4.sock",
        "other.txt",
        alive.path.name,
    }
    alive.close()


def test_host_is_found_through_the_lock_file(tmp_path: Path) -> None:
    path = tmp_path / "q.db"
    assert runtime_dir.find_host(path) is None
    with open_engine(path) as engine:
        assert runtime_dir.find_host(path) is None
        engine.store.announce("ipc:///somewhere")
        assert runtime_dir.find_host(path) == runtime_dir.HostInfo(
            os.getpid(), 1, "ipc:///somewhere", name=f"process {os.getpid()}", release=__version__
        )
        code = (
            f"from embedq.ipc.runtime_dir import find_host; print(*find_host({str(path)!r})[:3])"
        )
        seen = subprocess.run(
            [sys.executable, "-c", code], capture_output=True, check=True, text=True
        )
        assert seen.stdout == f"{os.getpid()} 1 ipc:///somewhere\n"
        engine.store.announce("")
        assert runtime_dir.find_host(path) is None
    assert runtime_dir.find_host(path) is None


@pytest.fixture
def long_path(tmp_path):
    folder = tmp_path / ("d" * 110)
    folder.mkdir()
    return folder / "q.db"


@pytest.fixture
def runtime_roots():
    with tempfile.TemporaryDirectory(dir="/tmp") as root:
        yield [tempfile.mkdtemp(dir=root) for _ in range(2)]


@needs("Unix sockets")
def test_next_host_finds_sessions_created_with_another_xdg_runtime_dir(
    long_path, runtime_roots, monkeypatch
):
    monkeypatch.setenv("XDG_RUNTIME_DIR", runtime_roots[0])
    marks = ProgressTable.create(
        runtime_dir.create_runtime_dir(runtime_dir.resolve_runtime_dir(long_path)), bytes(16)
    )
    monkeypatch.setenv("XDG_RUNTIME_DIR", runtime_roots[1])
    assert runtime_dir.previous_sessions(long_path) == {bytes(16)}
    marks.close()


@needs("Unix sockets")
def test_recorded_directory_is_replaced_when_its_root_is_gone(long_path, runtime_roots):
    first, second = runtime_roots
    runtime_dir.resolve_runtime_dir(long_path, {"XDG_RUNTIME_DIR": first})
    Path(first).rmdir()
    assert runtime_dir.resolve_runtime_dir(long_path, {"XDG_RUNTIME_DIR": second}).is_relative_to(
        second
    )
    assert runtime_dir.resolve_runtime_dir(long_path, {}).is_relative_to(second)


@needs("Unix sockets")
def test_copied_data_folder_gets_its_own_directory(long_path):
    original = runtime_dir.resolve_runtime_dir(long_path, {})
    copy = shutil.copytree(long_path.parent, long_path.parent.with_name("e" * 110))
    assert runtime_dir.resolve_runtime_dir(copy / "q.db", {}) != original


@needs("/dev/shm")
def test_shared_memory_is_used_if_only_it_is_writable(monkeypatch):
    def fail():
        raise FileNotFoundError

    monkeypatch.setattr("tempfile.gettempdir", fail)
    monkeypatch.setattr(os, "access", lambda path, _: path == "/dev/shm")
    assert runtime_dir.resolve_runtime_dir(URL, {}).is_relative_to("/dev/shm")


@contextmanager
def unprivileged():
    """Give up the superuser's right to write to every folder."""
    user = os.geteuid()
    os.seteuid(user or 4711)
    try:
        yield
    finally:
        os.seteuid(user)


@pytest.fixture
def read_only_root():
    with tempfile.TemporaryDirectory(dir="/tmp") as root:
        Path(root).chmod(0o555)
        yield Path(root)


def resolve_under(root):
    return runtime_dir.resolve_runtime_dir(URL, {"XDG_RUNTIME_DIR": str(root)})


@needs("Unix sockets")
def test_xdg_runtime_dir_that_is_not_a_folder_is_skipped(runtime_roots):
    missing, file = (Path(runtime_roots[0], name) for name in ("missing", "file"))
    file.touch(0o700)
    for root in (missing, file):
        assert resolve_under(root) == runtime_dir.resolve_runtime_dir(URL, {})
    assert not missing.exists()


@pytest.mark.parametrize("mode", [0o555, 0o000, 0o666], ids=oct)
@needs("permission bits")
def test_xdg_runtime_dir_without_permission_is_skipped(read_only_root, mode):
    default = runtime_dir.resolve_runtime_dir(URL, {})
    read_only_root.chmod(mode)
    with unprivileged():
        assert resolve_under(read_only_root) == default


@needs("permission bits")
def test_prepared_directory_in_a_read_only_xdg_runtime_dir_is_used(read_only_root):
    read_only_root.chmod(0o755)
    (read_only_root / f"embedq-{user_id()}").mkdir()
    read_only_root.chmod(0o555)
    with unprivileged():
        assert resolve_under(read_only_root).is_relative_to(read_only_root)


@pytest.mark.skipif(WINDOWS or os.geteuid() != 0, reason="only on a root account")
def test_superuser_uses_the_xdg_runtime_dir_of_another_user(read_only_root):
    os.chown(read_only_root, 4711, 4711)
    assert resolve_under(read_only_root).is_relative_to(read_only_root)


@pytest.mark.slow
@needs("Unix sockets")
def test_host_and_client_work_with_a_missing_xdg_runtime_dir(
    storage, location, long_path, monkeypatch
):
    monkeypatch.setenv("XDG_RUNTIME_DIR", "/missing/runtime")
    database = location if storage.is_postgres else long_path
    with Broker(database, role="host") as host:
        host.wait_until_served()
        with Broker(database, role="client") as client:
            client.queue("orders").put("tea")
        assert host.queue("orders").get(TIMEOUT_S).body == "tea"
        assert runtime_dir.find_host(database).endpoint.startswith("ipc://")
