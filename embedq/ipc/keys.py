"""CURVE key files for TCP connections between a host and remote clients.

A key file contains 32 bytes as one line of hexadecimal digits. A key folder contains `host.secret`
and `host.public` for the host, `NAME.secret` and `NAME.public` for a client, and the public keys
of the allowed clients in `clients/`.

A client can instead read `secret=HEX,host=HEX` from an environment variable. The word "secret" in
the value makes Spark redact it in its UI and logs, whatever the name of the variable.
"""

from __future__ import annotations

import os
import re
import stat
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from embedq.errors import InsecurePermissions, InvalidOption, UnsupportedPlatform
from embedq.ipc.address import KEY_VARIABLE, check_key_location, is_key_variable
from embedq.platform.files import NO_FOLLOW, open_descriptor
from embedq.platform.permissions import (
    access_of,
    current_user,
    ensure_private_folder,
    secret_access,
)
from embedq.platform.retry import replace_file
from embedq.support.secret_files import restrict_hint
from embedq.support.textfile import decode_text

SECRET: Final = ".secret"  # noqa: S105  # a file suffix
PUBLIC: Final = ".public"
HOST: Final = "host"
CLIENTS: Final = "clients"

_KEY_BYTES: Final = 32
_NAME: Final = re.compile("[A-Za-z0-9_][A-Za-z0-9._-]{0,63}")
_VARIABLE_NAME: Final = re.compile("[A-Za-z_][A-Za-z0-9_]{0,62}")  # shorter than a key
_VARIABLE_VALUE: Final = re.compile(r"\s*secret=([^,]*),\s*host=([^,]*)")
_PRIVATE_FILE: Final = 0o600
_OTHERS: Final = stat.S_IRWXG | stat.S_IRWXO
_OTHERS_WRITE: Final = stat.S_IWGRP | stat.S_IWOTH
_MAX_FILE_BYTES: Final = 256


@dataclass(frozen=True, slots=True)
class KeyPair:
    """A CURVE key pair. The secret key is excluded from `repr`."""

    public: bytes
    secret: bytes = field(repr=False)


@dataclass(frozen=True, slots=True)
class HostKeys:
    """The host's key pair, and the allowed client keys: those in a folder, and a `shared` one."""

    pair: KeyPair
    clients: Path | None
    shared: bytes | None = None


@dataclass(frozen=True, slots=True)
class ClientKeys:
    """A client's key pair and the host's public key.

    Attributes:
        source: The absolute path of the secret key file, or `env:NAME`.
        host_source: Where the host's key was read.
    """

    pair: KeyPair
    host: bytes
    source: str
    host_source: str


def check_curve() -> None:
    """Raise UnsupportedPlatform if libzmq was built without encryption."""
    import zmq  # noqa: PLC0415  # takes 30 ms to import

    if not zmq.has("curve"):
        raise UnsupportedPlatform(
            f"libzmq {zmq.zmq_version()} was built without CURVE encryption",
            hint="install pyzmq from its wheel, or build libzmq with libsodium",
        )


def check_name(name: str) -> str:
    """Return `name` if it is safe to use as a file name, otherwise raise InvalidOption."""
    if _NAME.fullmatch(name) is None:
        raise InvalidOption(
            f"invalid key name {name!r}",
            hint="use up to 64 letters, digits, dots, dashes and underscores",
            argument="name",
        )
    return name


def new_pair(folder: Path, name: str) -> KeyPair:
    """Generate NAME.secret and NAME.public in `folder`, creating the folder if necessary.

    Raises InvalidOption if the key already exists.
    """
    check_curve()
    import zmq  # noqa: PLC0415
    from zmq.utils import z85  # noqa: PLC0415

    check_name(name)
    ensure_private_folder(folder)
    _check_folder(folder)
    secret_file = folder / f"{name}{SECRET}"
    public, secret = (z85.decode(key) for key in zmq.curve_keypair())
    try:
        # Create the secret key first and exclusively, so an existing pair is never overwritten.
        _write_key(secret_file, secret, exclusive=True)
    except FileExistsError:
        raise InvalidOption(
            f"key file {secret_file} already exists",
            hint="choose another name; to replace the key, remove its two files first",
            argument="name",
        ) from None
    _write_key(folder / f"{name}{PUBLIC}", public)
    return KeyPair(public, secret)


def allow(folder: Path, name: str, public: bytes) -> Path:
    """Add or replace an allowed client key in the host's key folder, and return its path."""
    clients = folder / CLIENTS
    ensure_private_folder(clients)
    _check_folder(folder)
    file = clients / f"{check_name(name)}{PUBLIC}"
    _write_key(file, public)
    return file


def trust(folder: Path, public: bytes) -> Path:
    """Save the host's public key in a client's key folder, and return its path."""
    file = folder / f"{HOST}{PUBLIC}"
    _write_key(file, public)
    return file


def parse(text: str, source: str) -> bytes:
    """Parse a hexadecimal key. The error names `source` and omits `text`, which may be secret."""
    try:
        key = bytes.fromhex(text.strip())
    except ValueError:
        key = b""
    if len(key) != _KEY_BYTES:
        raise InvalidOption(
            f"{source} is not a valid key: expected {2 * _KEY_BYTES} hexadecimal digits",
            hint="copy the whole line printed by `embedq keys new`",
            argument="keys",
        )
    return key


def host_keys(folder: str | os.PathLike[str]) -> HostKeys:
    """Load the host's keys. Raises InvalidOption, InsecurePermissions or UnsupportedPlatform."""
    check_curve()
    if is_key_variable(folder):
        raise InvalidOption(
            "a host cannot read its keys from an environment variable",
            hint="set `keys` to the folder that contains host.secret and clients/",
            argument="keys",
        )
    folder = Path(folder)
    file = folder / f"{HOST}{SECRET}"
    _check_folder(folder)
    return HostKeys(_read_pair(file, "embedq keys new host"), folder / CLIENTS)


def client_keys(path: str | os.PathLike[str]) -> ClientKeys:
    """Load a client's keys from a secret key file, a folder with exactly one, or `env:NAME`.

    Raises InvalidOption, InsecurePermissions or UnsupportedPlatform.
    """
    check_curve()
    if is_key_variable(path):
        return _keys_from_variable(str(path).removeprefix(KEY_VARIABLE))
    check_key_location(os.fspath(path))
    path = Path(path)
    if not path.exists() and _VARIABLE_VALUE.fullmatch(os.environ.get(path.name, "")):
        raise InvalidOption(
            f"key file {path} does not exist",
            hint=f"to use the environment variable, write keys='{KEY_VARIABLE}{path.name}'",
            argument="keys",
        )
    file = _find_client_secret(path) if path.is_dir() else path
    _check_folder(file.parent)
    pair = _read_pair(file, "embedq keys new NAME --host KEY")
    host = file.with_name(f"{HOST}{PUBLIC}")
    host_key = _read_key(host, "embedq keys new NAME --host KEY")
    return ClientKeys(pair, host_key, str(file.absolute()), str(host))


def _keys_from_variable(name: str) -> ClientKeys:
    if _VARIABLE_NAME.fullmatch(name) is None:
        raise InvalidOption(  # the text is omitted, because it may be the key
            f"keys={KEY_VARIABLE}... must be followed by the name of an environment variable",
            hint=f"write keys='{KEY_VARIABLE}EMBEDQ_SECRET', and put the key into that variable",
            argument="keys",
        )
    value = os.environ.get(name)
    found = _VARIABLE_VALUE.fullmatch(value or "")
    if found is None:
        problem = "does not have the form secret=KEY,host=KEY" if value else "is not set"
        raise InvalidOption(
            f"environment variable {name} {problem}",
            hint="set it to secret=KEY,host=KEY, with the contents of NAME.secret and "
            "host.public, in every process that connects; for Spark, set it and "
            f"spark.executorEnv.{name} before the session starts",
            argument="keys",
        )
    secret = parse(found[1], f"`secret` in environment variable {name}")
    host_source = f"`host` in environment variable {name}"
    host = parse(found[2], host_source)
    return ClientKeys(pair_of(secret), host, f"{KEY_VARIABLE}{name}", host_source)


def _find_client_secret(folder: Path) -> Path:
    secrets = sorted(each for each in folder.glob(f"*{SECRET}") if each.stem != HOST)
    if len(secrets) == 1:
        return secrets[0]
    names = ", ".join(each.name for each in secrets) or "none"
    raise InvalidOption(
        f"keys={str(folder)!r} must contain exactly one client secret key, found {names}",
        hint=f"specify the file: keys={str(secrets[0])!r}"
        if secrets
        else "create one with `embedq keys new NAME --host KEY`",
        argument="keys",
    )


def allowed(clients: Path) -> dict[bytes, str]:
    """Return the names of the allowed clients by public key, skipping invalid files.

    Raises InsecurePermissions if other users could add keys, or OSError.
    """
    if not clients.exists():
        return {}
    _check_folder(clients)
    names = {}
    for file in clients.glob(f"*{PUBLIC}"):
        try:
            _check_write_permissions(file)
            names[parse(_read_text(file), str(file))] = file.stem
        except (InvalidOption, FileNotFoundError):
            continue  # partially written or just removed
    return names


def pair_of(secret: bytes) -> KeyPair:
    """Return the key pair of a secret key."""
    import zmq  # noqa: PLC0415
    from zmq.utils import z85  # noqa: PLC0415

    return KeyPair(z85.decode(zmq.curve_public(z85.encode(secret))), secret)


def _read_pair(file: Path, command: str) -> KeyPair:
    secret = _read_key(file, command)
    access = secret_access(file, file.stat())
    if access.mode & _OTHERS:
        raise InsecurePermissions(
            f"secret key {file} is accessible to other users ({access.summary})",
            hint=f"{restrict_hint(file, access)}, and replace the key if it may have been read",
        )
    return pair_of(secret)


def _read_key(file: Path, command: str) -> bytes:
    try:
        text = _read_text(file)
        if access_of(file.parent, file.parent.stat()).mode & _OTHERS_WRITE:
            _check_write_permissions(file)  # another user could have created it
    except FileNotFoundError:
        raise InvalidOption(
            f"key file {file} does not exist", hint=f"create it with `{command}`", argument="keys"
        ) from None
    except OSError as error:
        raise InvalidOption(
            f"cannot read key file {file}: {error.strerror}", argument="keys"
        ) from error
    return parse(text, f"the content of {file}")


def _read_text(file: Path) -> str:
    with file.open("rb") as opened:
        return decode_text(opened.read(_MAX_FILE_BYTES), f"key file {file}")


def _write_key(file: Path, key: bytes, *, exclusive: bool = False) -> None:
    """Write a private key file. Unless `exclusive`, replace an existing one atomically."""
    temporary = file if exclusive else file.with_name(f".{file.name}.{os.getpid()}")
    flags = os.O_WRONLY | os.O_CREAT | NO_FOLLOW
    flags |= os.O_EXCL if exclusive else os.O_TRUNC
    fd = open_descriptor(temporary, flags, _PRIVATE_FILE)
    with open(fd, "w", encoding="ascii", newline="") as opened:  # noqa: PTH123
        opened.write(f"{key.hex()}\n")
    if temporary != file:
        replace_file(temporary, file)


def _check_folder(folder: Path) -> None:
    if not folder.is_dir():
        raise InvalidOption(
            f"key folder {folder} does not exist",
            hint="create it with `embedq keys new NAME`",
            argument="keys",
        )
    _check_write_permissions(folder)


def _check_write_permissions(path: Path) -> None:
    """Raise InsecurePermissions if another user can modify `path`."""
    access = secret_access(path, path.stat())
    if access.mode & _OTHERS_WRITE:
        raise InsecurePermissions(
            f"{path} is writable by other users ({access.summary}), who could add their own keys",
            hint=restrict_hint(path, access, "go-w"),
        )
    if not (access.is_own or access.is_administrators):
        raise InsecurePermissions(
            f"{path} is owned by user {access.owner}, who could replace the keys",
            hint=f"change its owner to user {current_user()}",
        )
