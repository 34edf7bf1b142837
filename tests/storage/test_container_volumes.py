"""The permissions of container volumes are accepted, and similar ones elsewhere are refused."""

# ruff: noqa: E402

import os
import re
import stat
import sys
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.platforms import require

require("permission bits")

import grp
import pwd

from embedq import Broker, InsecurePermissions
from embedq.ipc import keys
from embedq.net.auth import TokenFile, UsersFile, change_user
from embedq.platform.posix import permissions
from embedq.storage.disk.files import AUXILIARY_SUFFIXES, prepare
from tests.processes import PYTHONPATH, run
from tests.storage.file_modes import mode
from tests.storage.volumes import apply_fs_group, project_secret

#: Each kind of credentials, the file with its secret, and a call that loads it.
CREDENTIALS = {
    "host.secret": lambda folder: keys.allowed(keys.host_keys(folder).clients),
    "ada.secret": keys.client_keys,
    "tokens": lambda folder: TokenFile(folder / "tokens"),
    "users": lambda folder: UsersFile(folder / "users"),
}


@pytest.fixture(autouse=True)
def accounts(monkeypatch, tmp_path):
    """The local account files, and the directory service, which has no entries by default."""
    found = SimpleNamespace(passwd=tmp_path / "passwd", group=tmp_path / "group", directory=set())
    found.passwd.write_text(
        f"# comment\n\nroot:x:0:{os.getegid()}::/:/bin/sh\n"
        f"app:x:{os.geteuid()}:{os.getegid()}::/:/bin/sh\n"
        f"bob:x:{os.geteuid() + 1}:{os.getegid() + 1}::/:/bin/sh\n"
    )
    found.group.write_text(f"app:x:{os.getegid()}:root,app\nbob:x:{os.getegid() + 1}:bob\n")

    def look_up(kind, _id):
        if kind not in found.directory:
            raise KeyError(kind)

    monkeypatch.setattr(permissions, "_PASSWD", found.passwd)
    monkeypatch.setattr(permissions, "_GROUP", found.group)
    monkeypatch.setattr(pwd, "getpwall", lambda: pytest.fail("listed all accounts"))
    monkeypatch.setattr(pwd, "getpwuid", partial(look_up, "user"))
    monkeypatch.setattr(grp, "getgrgid", partial(look_up, "group"))
    return found


@pytest.fixture
def volume(tmp_path):
    (folder := tmp_path / "data").mkdir(0o755)
    os.chown(folder, -1, os.getegid())  # macOS uses the group of the parent
    return folder


@pytest.fixture
def credentials(volume):
    folder = volume / "keys"
    keys.new_pair(folder, "host")
    keys.allow(folder, "ada", keys.new_pair(folder, "ada").public)
    (folder / "tokens").write_text("ada " + "t" * 32)
    (folder / "tokens").chmod(0o600)
    change_user(folder / "users", "ada", b"a password")
    return folder


def leave_group(monkeypatch):
    other = os.getegid() + 1
    monkeypatch.setattr(os, "getegid", lambda: other)
    monkeypatch.setattr(os, "getgroups", list)


def change_access(monkeypatch, name=None, **changes):
    """Report another owner for all files, or for those with `name`."""
    access_of = permissions.access_of
    monkeypatch.setattr(
        permissions,
        "access_of",
        lambda path, found: access_of(path, found)._replace(
            **changes if name in {None, path.name} else {}
        ),
    )


@pytest.mark.parametrize("name", ["q.db", "embedq/q.db"])
def test_a_host_and_a_client_start_again_after_a_mount_with_fs_group(volume, name):
    path = volume / name
    for start in range(2):
        apply_fs_group(volume)
        with Broker(path, durability="normal") as host:
            host.wait_until_served()
            with Broker(path) as client:
                client.queue("q").put(start)
                assert client.queue("q").stats().length == start + 1
            assert {mode(each) for each in path.parent.iterdir()} == {0o600, 0o700}


@pytest.mark.parametrize("suffix", ["", *AUXILIARY_SUFFIXES])
def test_each_database_file_in_a_group_volume_becomes_private(volume, suffix):
    prepare(volume / "q.db")
    (volume / f"q.db{suffix}").touch()
    apply_fs_group(volume)
    prepare(volume / "q.db")
    assert {mode(each) for each in volume.iterdir()} == {0o600}


@pytest.mark.parametrize(
    "difference", ["no setgid", "folder not writable", "not a member", "world-writable", "owner"]
)
def test_a_writable_database_outside_a_group_volume_is_refused(volume, monkeypatch, difference):
    path = prepare(volume / "q.db").path
    apply_fs_group(volume)
    if difference == "no setgid":
        volume.chmod(0o775)
    elif difference == "folder not writable":
        volume.chmod(0o2755)
    elif difference == "not a member":
        leave_group(monkeypatch)
    elif difference == "world-writable":
        path.chmod(0o666)
    else:
        other = os.geteuid() + 1
        monkeypatch.setattr(os, "geteuid", lambda: other)
    with pytest.raises(InsecurePermissions):
        prepare(path)
    assert mode(path) & stat.S_IWGRP


@pytest.mark.parametrize("is_own", [True, False])
def test_the_hint_for_an_empty_dir_can_be_followed(volume, monkeypatch, is_own):
    volume.chmod(0o777)
    with monkeypatch.context() as patch:
        user = os.geteuid() + (not is_own)
        patch.setattr(os, "geteuid", lambda: user)
        with pytest.raises(InsecurePermissions) as caught:
            prepare(volume / "q.db")
    assert ("chmod" in caught.value.hint) == is_own
    path = Path(re.search(r"such as ([^,]+)", caught.value.hint)[1])
    with Broker(path) as broker:
        broker.queue("q").put("x")
    assert (path.parent.parent, mode(path.parent)) == (volume.resolve(), 0o700)


KILLED = """
import os, sys
from embedq import Broker

broker = Broker(sys.argv[1], durability="normal")
queue = broker.queue("q")
queue.put_many(range(500))

@queue.consumer(concurrency=1)
def work(number: int):
    if number == 400:
        os._exit(9)

broker.run()
"""


@pytest.mark.slow
def test_following_the_hint_after_a_kill_repeats_no_finished_message(volume):
    command = [sys.executable, "-c", KILLED, str(volume / "q.db")]
    assert run(command, env={**os.environ, "PYTHONPATH": PYTHONPATH}).returncode == 9
    volume.chmod(0o777)
    with pytest.raises(InsecurePermissions) as caught:
        prepare(volume / "q.db")
    path = Path(re.search(r"such as (\S+q\.db)", caught.value.hint)[1])
    path.parent.mkdir(0o700)
    for name in set(re.findall(r" (q\.db[-.\w]*)", caught.value.hint)):
        if (volume / name).exists():
            (volume / name).rename(path.with_name(name))
    broker, handled = Broker(path, durability="normal"), []

    @broker.queue("q").consumer(concurrency=1)
    def work(number: int):
        handled.append(number)

    broker.run(burst=True)
    assert sorted(handled) == list(range(400, 500))
    assert list(volume.iterdir()) == [path.parent]


@pytest.mark.parametrize("name", CREDENTIALS)
@pytest.mark.parametrize("is_listed", [True, False])
def test_credentials_in_a_group_volume_become_private(
    volume, credentials, accounts, name, is_listed
):
    if not is_listed:  # as in most pods
        accounts.passwd.write_text("root:x:0:0::/:/bin/sh\n")
        accounts.group.unlink()
    apply_fs_group(volume)
    assert CREDENTIALS[name](credentials)
    assert mode(credentials / name) == 0o600


@pytest.mark.parametrize("name", CREDENTIALS)
@pytest.mark.parametrize(
    "difference", ["primary", "supplementary", "user", "group", "world-readable", "owner"]
)
def test_credentials_that_another_account_can_access_are_refused(
    volume, credentials, accounts, monkeypatch, name, difference
):
    apply_fs_group(volume)
    if difference == "primary":
        accounts.passwd.write_text(f"bob:x:{os.geteuid() + 1}:{os.getegid()}::/:/bin/sh\n")
        accounts.group.write_text("")
    elif difference == "supplementary":
        accounts.group.write_text(f"app:x:{os.getegid()}:app,bob\n")
    elif difference in {"user", "group"}:  # It comes from a directory service.
        accounts.directory.add(difference)
        accounts.group.write_text("")
        if difference == "user":
            accounts.passwd.write_text("")
    elif difference == "world-readable":
        (credentials / name).chmod(0o664)
    else:
        change_access(monkeypatch, name, is_own=False, is_administrators=False)
    with pytest.raises(InsecurePermissions):
        CREDENTIALS[name](credentials)


@pytest.mark.parametrize(
    ("key", "name"), [("host.public", "ada.secret"), ("clients/ada.public", "host.secret")]
)
def test_a_public_key_of_another_user_in_a_group_volume_is_refused(
    volume, credentials, monkeypatch, key, name
):
    apply_fs_group(volume)
    (credentials / key).chmod(0o644)
    change_access(monkeypatch, Path(key).name, is_own=False, is_administrators=False)
    with pytest.raises(InsecurePermissions, match="who could replace the keys"):
        CREDENTIALS[name](credentials)


@pytest.mark.parametrize("name", CREDENTIALS)
@pytest.mark.parametrize(
    "difference", [None, "default mode", "writable mount", "not a member", "owner"]
)
def test_a_mounted_secret_is_accepted_if_only_a_group_of_the_process_can_read_it(
    tmp_path, credentials, monkeypatch, name, difference
):
    secret = tmp_path / "secret"
    file_mode = 0o644 if difference == "default mode" else 0o440
    project_secret(credentials, secret, file_mode, os.getegid())
    change_access(monkeypatch, is_own=False, is_administrators=difference != "owner")
    if difference != "writable mount":
        monkeypatch.setattr(os, "statvfs", lambda _: SimpleNamespace(f_flag=os.ST_RDONLY))
    if difference == "not a member":
        leave_group(monkeypatch)
    if difference is None:
        assert CREDENTIALS[name](secret)
        return
    with pytest.raises(InsecurePermissions) as caught:
        CREDENTIALS[name](secret)
    assert ("defaultMode" in caught.value.hint) == (difference in {"default mode", "not a member"})
