"""Client authentication with token files, user files or application callbacks.

Auth files are reloaded when they change. Blank lines and lines that start with # are ignored:

    tokens:  name token
    users:   name scrypt$n$r$p$salt$hash        (written by `embedq users add`)

A name may be followed by its rights in brackets: `anna[put,consume]`.
"""

from __future__ import annotations

import asyncio
import base64
import hashlib
import hmac
import inspect
import logging
import os
import re
import secrets
import stat
import threading
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, Protocol

from embedq.errors import InsecurePermissions, InvalidOption, invalid_value
from embedq.platform.files import open_descriptor
from embedq.platform.permissions import secret_access
from embedq.platform.retry import remove_file, replace_file
from embedq.platform.shell import quote
from embedq.support.locks import new_lock
from embedq.support.secret_files import restrict_hint
from embedq.support.textfile import expand_path, read_text

_log = logging.getLogger("embedq.net")


@dataclass(frozen=True, slots=True)
class Identity:
    """An authenticated client.

    Attributes:
        name: The user name.
        rights: Any of "put", "consume" and "manage".
        queues: The queues that the rights apply to, or None for all.
    """

    name: str
    rights: frozenset[str] = frozenset({"put", "consume", "manage"})
    queues: frozenset[str] | None = None

    def may(self, right: str, queue: str | None = None) -> bool:
        """Return whether the client has a right, optionally for a specific queue."""
        known = self.queues is None or queue is None or queue in self.queues
        return known and right in self.rights


#: The anonymous identity, with all rights, used by listeners without authentication.
ANYBODY: Final = Identity("")


@dataclass(frozen=True, slots=True)
class Credentials:
    """The credentials that a client presented.

    Attributes:
        name: The user name. Empty for a token.
        secret: The password or token.
        proves: For protocols that sign requests, a function that returns whether a given secret
            produced the signature.
    """

    name: str = ""
    secret: bytes = field(default=b"", repr=False)
    proves: Callable[[bytes], bool] | None = None


class Authenticator(Protocol):
    """The interface of objects passed to `listen(auth=...)`."""

    def identify(self, credentials: Credentials) -> Identity | Awaitable[Identity | None] | None:
        """Return the client's identity, or None to reject it.

        Runs in a separate thread. An awaitable result is awaited on the listener loop.
        """


RIGHTS: Final = frozenset({"put", "consume", "manage"})
_NAME: Final = re.compile(r"([^\s\[\]#:]{1,255})(?:\[([a-z,]*)\])?")
_N, _R, _P, _SALT, _LENGTH = 1 << 14, 8, 1, 16, 32
_MAX_FILE_BYTES: Final = 64 << 20
_SCRYPT_MAX_MEMORY: Final = 64 << 20
_FORMAT_HINT: Final = (
    "add users with `embedq users add {path} NAME`; a token file has one 'NAME TOKEN' per line"
)
_RIGHTS_HINT: Final = (
    f"valid rights are {', '.join(sorted(RIGHTS))}, for example anna[put,consume]"
)


#: Validates a secret. Called with the location in the file, the name and the secret.
SecretCheck = Callable[[str, str, str], None]


class _SecretsFile:
    """A file of names and secrets that is reloaded when it changes."""

    def __init__(self, path: str | os.PathLike[str], check: SecretCheck | None = None) -> None:
        self._path = expand_path(path)
        self._check = check
        self._lock = new_lock()
        self._version: tuple[int, int, int] | None = None
        self._entries: dict[str, tuple[Identity, str]] = {}
        self.entries()

    def entries(self) -> Mapping[str, tuple[Identity, str]]:
        """Return the current entries. Raises InvalidOption or InsecurePermissions."""
        with self._lock:
            try:
                found = self._path.stat()
                version = (found.st_mtime_ns, found.st_size, found.st_ino)
                access = None if version == self._version else secret_access(self._path, found)
            except OSError as error:
                raise _unreadable(self._path, error.strerror) from error
            if not stat.S_ISREG(found.st_mode):
                raise _unreadable(self._path, "not a regular file")
            if access is not None:
                if access.mode & (stat.S_IRWXG | stat.S_IRWXO):
                    raise InsecurePermissions(
                        f"auth file '{self._path}' must be accessible only to its owner",
                        hint=restrict_hint(self._path, access),
                    )
                self._entries = _parse(self._path, self._check)
                self._version = version
            return self._entries


def _unreadable(path: Path, reason: str | None) -> InvalidOption:
    return InvalidOption(
        f"cannot read auth file '{path}': {reason}",
        hint=_FORMAT_HINT.format(path=quote(str(path))),
        argument="auth",
    )


def _invalid_line(path: Path, number: int, reason: str, hint: str = _FORMAT_HINT) -> InvalidOption:
    return InvalidOption(
        f"auth file '{path}', line {number}: {reason}",
        hint=hint.format(path=quote(str(path))),
        argument="auth",
    )


def _read_lines(path: Path) -> list[str]:
    try:
        return read_text(path, "auth file", max_bytes=_MAX_FILE_BYTES).splitlines()
    except InvalidOption as error:
        raise InvalidOption(error.message, hint=error.hint, argument="auth") from error


def _parse(path: Path, check: SecretCheck | None = None) -> dict[str, tuple[Identity, str]]:
    entries: dict[str, tuple[Identity, str]] = {}
    for number, line in enumerate(_read_lines(path), 1):
        words = line.split()
        if not words or words[0].startswith("#"):
            continue
        match = _NAME.fullmatch(words[0])
        if match is None or len(words) != 2:  # noqa: PLR2004  # a name and a secret
            raise _invalid_line(path, number, "expected a name and a secret")
        rights = RIGHTS if match[2] is None else frozenset(match[2].split(",")) - {""}
        if not rights <= RIGHTS:
            unknown = ", ".join(sorted(rights - RIGHTS))
            raise _invalid_line(path, number, f"unknown right {unknown}", _RIGHTS_HINT)
        if match[1] in entries:
            raise _invalid_line(
                path, number, f"duplicate name {match[1]!r}", "remove one of the lines"
            )
        if check is not None:
            check(f"auth file '{path}', line {number}", match[1], words[1])
        entries[match[1]] = (Identity(match[1], rights), words[1])
    return entries


class TokenFile:
    """Authenticates clients by token.

    Args:
        path: A file with one `name token` per line. It is reloaded when it changes.

    Raises:
        InvalidOption: The file is unreadable or malformed.
        InsecurePermissions: Other users have access to the file.
    """

    def __init__(self, path: str | os.PathLike[str]) -> None:
        self._file = _SecretsFile(path)

    def identify(self, credentials: Credentials) -> Identity | None:
        """Return the token's owner, or None. Compares all tokens, to prevent timing attacks."""
        found = None
        for identity, token in self._file.entries().values():
            if credentials.proves is not None:
                # Names are not secret, so only the named user's token needs to be tried.
                named = hmac.compare_digest(credentials.name.encode(), identity.name.encode())
                matches = named and credentials.proves(token.encode())
            else:
                matches = hmac.compare_digest(credentials.secret, token.encode())
            if matches:
                found = identity
        return found


class UsersFile:
    """Authenticates clients by user name and password.

    Args:
        path: A file of password hashes from `embedq users add`. It is reloaded when it changes.

    Raises:
        InvalidOption: The file is unreadable or malformed.
        InsecurePermissions: Other users have access to the file.
    """

    def __init__(self, path: str | os.PathLike[str]) -> None:
        self._file = _SecretsFile(path, _check_hash)
        # Checked for unknown names, so that timing does not reveal which names exist.
        self._dummy_hash = hash_password(secrets.token_bytes(_SALT))

    def identify(self, credentials: Credentials) -> Identity | None:
        """Return the user if the password matches. Hashes cannot verify request signatures."""
        identity, stored = self._file.entries().get(credentials.name, (None, self._dummy_hash))
        matches = check_password(credentials.secret, stored)
        return identity if matches else None


def _check_hash(location: str, name: str, stored: str) -> None:
    """Reject a plaintext password, which would never match."""
    if not stored.startswith("scrypt$"):
        raise InvalidOption(
            f"{location}: expected a password hash for {name!r}",
            hint=f"set the password with `embedq users add FILE {name}`",
            argument="auth",
        )


def hash_password(password: bytes) -> str:
    """Return the salted scrypt hash of a password. Uses 16 MiB of memory."""
    salt = secrets.token_bytes(_SALT)
    digest = _scrypt(password, salt, _N, _R, _P)
    return f"scrypt${_N}${_R}${_P}${_base64(salt)}${_base64(digest)}"


def check_password(password: bytes, stored: str) -> bool:
    """Return whether a password matches a hash. A malformed hash matches nothing."""
    try:
        kind, n, r, p, salt, digest = stored.split("$")
        expected = base64.b64decode(digest, validate=True)
        actual = _scrypt(password, base64.b64decode(salt, validate=True), int(n), int(r), int(p))
    except ValueError:
        return False
    return kind == "scrypt" and len(expected) == _LENGTH and hmac.compare_digest(expected, actual)


def _scrypt(password: bytes, salt: bytes, n: int, r: int, p: int) -> bytes:
    return hashlib.scrypt(
        password, salt=salt, n=n, r=r, p=p, maxmem=_SCRYPT_MAX_MEMORY, dklen=_LENGTH
    )


def _base64(data: bytes) -> str:
    return base64.b64encode(data).decode()


def change_user(
    path: str | os.PathLike[str], name: str, password: bytes | None, rights: str | None = None
) -> bool:
    """Add or update a user, or remove it if `password` is None.

    The file is replaced atomically and is private. Returns False if the user to remove does
    not exist. Raises InvalidOption for an invalid name, right or file.
    """
    location = expand_path(path)
    written = name if rights is None else f"{name}[{rights}]"
    if _NAME.fullmatch(written) is None:
        raise InvalidOption(
            f"invalid user name {written!r}",
            hint="use 1 to 255 characters other than whitespace, #, : and brackets",
        )
    lines = _read_lines(location) if location.exists() else []
    kept = [line for line in lines if _name_of(line) != name]
    if password is not None:
        kept.append(f"{written} {hash_password(password)}")
    elif len(kept) == len(lines):
        return False
    temporary = location.with_name(f"{location.name}.{os.getpid()}")
    descriptor = open_descriptor(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        with os.fdopen(descriptor, "w", encoding="utf-8") as file:
            file.write("".join(f"{line}\n" for line in kept))
            file.flush()
            os.fsync(file.fileno())
        _parse(temporary)
        replace_file(temporary, location)
    except BaseException:
        remove_file(temporary, missing_ok=True)
        raise
    return True


def _name_of(line: str) -> str | None:
    words = line.split()
    match = _NAME.fullmatch(words[0]) if words else None
    return None if match is None else match[1]


class FunctionAuthenticator:
    """Adapts a function that maps `Credentials` to an `Identity`, a user name or None."""

    def __init__(self, function: Callable[[Credentials], object]) -> None:
        self._function = function

    def identify(self, credentials: Credentials) -> Identity | Awaitable[Identity | None] | None:
        """Call the function, which may be a coroutine function."""
        found = self._function(credentials)
        if inspect.isawaitable(found):
            return self._await_identity(found)
        return _identity(found)

    async def _await_identity(self, found: Awaitable[object]) -> Identity | None:
        return _identity(await found)


def _identity(found: object) -> Identity | None:
    if isinstance(found, str) and found:
        return Identity(found)
    return found if isinstance(found, Identity) else None


def authenticator(given: object) -> Authenticator | None:
    """Convert the `auth=` argument to an Authenticator. Raises InvalidOption."""
    if given is None:
        return None
    if callable(getattr(given, "identify", None)):
        return given  # type: ignore[return-value]  # checked above
    if callable(given):
        return FunctionAuthenticator(given)
    hint = "import TokenFile or UsersFile from embedq.net, or pass a function of Credentials"
    raise invalid_value("auth", given, "a TokenFile, a UsersFile or a function", hint)


#: Per listener. Bounds the memory that a flood of logins can use for password hashing.
_MAX_CONCURRENT_LOGINS: Final = 4


class LoginRunner:
    """Runs an authenticator with bounded concurrency. Use it only on the listener thread."""

    def __init__(self, auth: Authenticator) -> None:
        self._auth = auth
        self._slots = asyncio.Semaphore(_MAX_CONCURRENT_LOGINS)

    async def authenticate(
        self, credentials: Credentials, then: Callable[[Identity | None], object]
    ) -> None:
        """Pass the identity, or None, to `then`. Cancelling does not stop a running thread."""
        try:
            found = await self._identify_in_thread(credentials)
            if inspect.isawaitable(found):
                found = await found
        except (Exception, SystemExit):  # noqa: BLE001  # fail closed
            _log.exception("the authenticator raised an exception; rejecting the client")
            found = None
        then(found if isinstance(found, Identity) else None)

    async def _identify_in_thread(self, credentials: Credentials) -> object:
        """Run the authenticator in a new thread, which occupies a slot until it returns.

        The authenticator may block indefinitely, so it must not use the loop's executor: queue
        lookups need that, and closing the loop waits for it.
        """
        await self._slots.acquire()
        loop = asyncio.get_running_loop()
        future: asyncio.Future[object] = loop.create_future()

        def complete(found: object, error: BaseException | None) -> None:
            self._slots.release()
            if future.cancelled():
                if inspect.iscoroutine(found):
                    found.close()
            elif error is not None:
                future.set_exception(error)
            else:
                future.set_result(found)

        def call() -> None:
            found, error = None, None
            try:
                found = self._auth.identify(credentials)
            except (Exception, SystemExit) as raised:  # noqa: BLE001  # logged on the loop
                error = raised
            with suppress(RuntimeError):  # the loop is closed
                loop.call_soon_threadsafe(complete, found, error)

        try:
            threading.Thread(target=call, name="embedq-login", daemon=True).start()
        except BaseException:
            self._slots.release()
            raise
        return await future
