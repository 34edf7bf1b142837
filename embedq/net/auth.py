"""X."""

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

from embedq.errors import InsecurePermissions, InvalidOption, shown


@dataclass(frozen=True, slots=True)
class Identity:
    """Who a client is. `rights`: of "put", "consume", "manage"; `queues`: None is all of them."""

    name: str
    rights: frozenset[str] = frozenset({"put", "consume", "manage"})
    queues: frozenset[str] | None = None

    def may(self, right: str, queue: str | None = None) -> bool:
        """Whether the client may do this to a queue."""
        known = self.queues is None or queue is None or queue in self.queues
        return known and right in self.rights


#: Whoever can connect, where nobody asks.
ANYBODY: Final = Identity("")


@dataclass(frozen=True, slots=True)
class Credentials:
    """What a client says to prove who it is: a token, or a user and a password.

    `proves`: for protocols that sign instead: whether a secret made the signature for the name.
    """

    name: str = ""
    secret: bytes = field(default=b"", repr=False)
    proves: Callable[[bytes], bool] | None = None


class Authenticator(Protocol):
    """Says who a client is. See embedq.net.auth for those that read files."""

    def identify(self, credentials: Credentials) -> Identity | Awaitable[Identity | None] | None:
        """Return who this is, None for nobody.

        Called on a thread of its own; a coroutine is awaited on the loop.
        """
        ...


RIGHTS: Final = frozenset({"put", "consume", "manage"})
_NAME: Final = re.compile(r"([^\s\[\]#:]{1,255})(?:\[([a-z,]*)\])?")
_N, _R, _P, _SALT, _LENGTH = 1 << 14, 8, 1, 16, 32
_SCRYPT_MAX_MEMORY: Final = 64 << 20
#: What to do about a file that is refused.
_FORMAT_HINT: Final = (
    "`embedq users add {path} NAME` writes users; tokens are a name and a token on a line"
)
_RIGHTS_HINT: Final = f"rights are {', '.join(sorted(RIGHTS))}, as in anna[put,consume]"


#: Says what is wrong with a secret: gets the place of its line, its name and itself.
SecretCheck = Callable[[str, str, str], None]


class _SecretsFile:
    """A file of names and secrets, read again when it has changed."""

    def __init__(self, path: str | os.PathLike[str], check: SecretCheck | None = None) -> None:
        self._path = Path(path)
        self._check = check
        self._lock = threading.Lock()
        self._version: tuple[int, int, int] | None = None
        self._entries: dict[str, tuple[Identity, str]] = {}
        self.entries()

    def entries(self) -> Mapping[str, tuple[Identity, str]]:
        """Return what is in it. Raises InvalidOption, InsecurePermissions."""
        with self._lock:
            try:
                found = self._path.stat()
            except OSError as error:
                raise _unreadable(self._path, error.strerror) from error
            if not stat.S_ISREG(found.st_mode):
                raise _unreadable(self._path, "it is no file")
            version = (found.st_mtime_ns, found.st_size, found.st_ino)
            if version != self._version:
                if found.st_mode & (stat.S_IRWXG | stat.S_IRWXO):
                    raise InsecurePermissions(
                        f"{self._path} holds secrets, and others than its owner may read it",
                        hint=f"chmod 600 {self._path}",
                    )
                self._entries = _parse(self._path, self._check)
                self._version = version
            return self._entries


def _unreadable(path: Path, reason: str | None) -> InvalidOption:
    return InvalidOption(
        f"auth: {path} cannot be read: {reason}",
        hint=_FORMAT_HINT.format(path=path),
        argument="auth",
    )


def _invalid_line(path: Path, number: int, reason: str, hint: str = _FORMAT_HINT) -> InvalidOption:
    return InvalidOption(
        f"auth: {path}, line {number}{reason}", hint=hint.format(path=path), argument="auth"
    )


def _parse(path: Path, check: SecretCheck | None = None) -> dict[str, tuple[Identity, str]]:
    entries: dict[str, tuple[Identity, str]] = {}
    try:
        text = path.read_text("utf-8")
    except OSError as error:
        raise _unreadable(path, error.strerror) from error
    except UnicodeDecodeError as error:
        raise _unreadable(path, f"it is no text: {error}") from error
    for number, line in enumerate(text.splitlines(), 1):
        words = line.split()
        if not words or words[0].startswith("#"):
            continue
        match = _NAME.fullmatch(words[0])
        if match is None or len(words) != 2:  # noqa: PLR2004  # a name and a secret
            raise _invalid_line(path, number, ", is no name with a secret")
        rights = RIGHTS if match[2] is None else frozenset(match[2].split(",")) - {""}
        if not rights <= RIGHTS:
            wrong = ", ".join(sorted(rights - RIGHTS))
            raise _invalid_line(path, number, f": there is no right {wrong}", _RIGHTS_HINT)
        if match[1] in entries:
            raise _invalid_line(
                path, number, f": {match[1]!r} is there twice", "leave one line of it"
            )
        if check is not None:
            check(f"auth: {path}, line {number}", match[1], words[1])
        entries[match[1]] = (Identity(match[1], rights), words[1])
    return entries


class TokenFile:
    """Clients with a token each; the token alone says who it is."""

    def __init__(self, path: str | os.PathLike[str]) -> None:
        self._file = _SecretsFile(path)

    def identify(self, credentials: Credentials) -> Identity | None:
        """Return whose token it is. All are compared, so that the time tells nothing."""
        found = None
        for identity, token in self._file.entries().values():
            if credentials.proves is not None:
                # A name is no secret; a signature is checked with the secret of its name only.
                named = hmac.compare_digest(credentials.name.encode(), identity.name.encode())
                right = named and credentials.proves(token.encode())
            else:
                right = hmac.compare_digest(credentials.secret, token.encode())
            if right:
                found = identity
        return found


class UsersFile:
    """Users with a password each, of which the file has hashes only."""

    def __init__(self, path: str | os.PathLike[str]) -> None:
        self._file = _SecretsFile(path, _check_hash)
        # What a name that nobody has is compared with: it costs as much as any other.
        self._dummy_hash = hash_password(secrets.token_bytes(_SALT))

    def identify(self, credentials: Credentials) -> Identity | None:
        """Return the user, if the password is right. A signature cannot be checked with hashes."""
        identity, stored = self._file.entries().get(credentials.name, (None, self._dummy_hash))
        right = check_password(credentials.secret, stored)
        return identity if right else None


def _check_hash(location: str, name: str, stored: str) -> None:
    """Refuse a password as it is: it would let nobody in, and lie there for all to read."""
    if not stored.startswith("scrypt$"):
        raise InvalidOption(
            f"{location}: what {name!r} has is no hash of a password",
            hint=f"write the line with `embedq users add FILE {name}`",
            argument="auth",
        )


def hash_password(password: bytes) -> str:
    """Return what a users file keeps of a password (scrypt, 16 MiB, some 50 ms)."""
    salt = secrets.token_bytes(_SALT)
    digest = _scrypt(password, salt, _N, _R, _P)
    return f"scrypt${_N}${_R}${_P}${_base64(salt)}${_base64(digest)}"


def check_password(password: bytes, stored: str) -> bool:
    """Whether it is the password of a hash. A hash that cannot be read is nobody's."""
    try:
        kind, n, r, p, salt, digest = stored.split("$")
        right = base64.b64decode(digest, validate=True)
        actual = _scrypt(password, base64.b64decode(salt, validate=True), int(n), int(r), int(p))
    except ValueError:
        return False
    return kind == "scrypt" and len(right) == _LENGTH and hmac.compare_digest(right, actual)


def _scrypt(password: bytes, salt: bytes, n: int, r: int, p: int) -> bytes:
    return hashlib.scrypt(
        password, salt=salt, n=n, r=r, p=p, maxmem=_SCRYPT_MAX_MEMORY, dklen=_LENGTH
    )


def _base64(data: bytes) -> str:
    return base64.b64encode(data).decode()


def change_user(
    path: str | os.PathLike[str], name: str, password: bytes | None, rights: str | None = None
) -> bool:
    """Add a user to a file or give it a new password; None removes it. False: nobody to remove.

    The file is replaced in one step, readable by its owner only. Raises InvalidOption.
    """
    location = Path(path)
    written = name if rights is None else f"{name}[{rights}]"
    if _NAME.fullmatch(written) is None:
        raise InvalidOption(f"{name!r} is no name of a user", hint="no spaces, #, : or brackets")
    lines = location.read_text("utf-8").splitlines() if location.exists() else []
    kept = [line for line in lines if _name_of(line) != name]
    found = len(kept) < len(lines)
    if password is not None:
        kept.append(f"{written} {hash_password(password)}")
    elif not found:
        return False
    temporary = location.with_name(f"{location.name}.{os.getpid()}")
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        with os.fdopen(descriptor, "w", encoding="utf-8") as file:
            file.write("".join(f"{line}\n" for line in kept))
            file.flush()
            os.fsync(file.fileno())
        _parse(temporary)
        temporary.replace(location)
    except BaseException:
        temporary.unlink(missing_ok=True)
        raise
    return found or password is not None


def _name_of(line: str) -> str | None:
    words = line.split()
    match = _NAME.fullmatch(words[0]) if words else None
    return None if match is None else match[1]


class FunctionAuthenticator:
    """A function of the application's: it gets Credentials, returns an Identity, a name, or None.

    It may be a coroutine function, and is called on another thread if it is not.
    """

    def __init__(self, function: Callable[[Credentials], object]) -> None:
        self._function = function

    def identify(self, credentials: Credentials) -> Identity | Awaitable[Identity | None] | None:
        """Ask it."""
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
    """Return what `auth=` means: an Authenticator, or a function. Raises InvalidOption."""
    if given is None:
        return None
    if callable(getattr(given, "identify", None)):
        return given  # type: ignore[return-value]  # it has the one method
    if callable(given):
        return FunctionAuthenticator(given)
    raise InvalidOption(
        f"auth={shown(given)} is neither a TokenFile, a UsersFile, nor a function of Credentials",
        hint="all three are in embedq.net",
        argument="auth",
    )


_log = logging.getLogger("embedq.net")
#: Logins that are checked at once: a check of a password takes memory, and is what a flood wants.
_MAX_CONCURRENT_LOGINS: Final = 4


class LoginRunner:
    """Asks an authenticator. Belongs to the loop's thread."""

    def __init__(self, auth: Authenticator) -> None:
        self._auth = auth
        self._slots = asyncio.Semaphore(_MAX_CONCURRENT_LOGINS)

    async def authenticate(
        self, credentials: Credentials, then: Callable[[Identity | None], object]
    ) -> None:
        """Ask who somebody is. Whoever cancels this waits no longer, though a thread may."""
        try:
            found = await self._identify_in_thread(credentials)
            if inspect.isawaitable(found):
                found = await found
        except (Exception, SystemExit):  # noqa: BLE001  # what cannot be checked is not let in
            _log.exception("an authentication provider failed; the client is refused")
            found = None
        then(found if isinstance(found, Identity) else None)

    async def _identify_in_thread(self, credentials: Credentials) -> object:
        """Call it on a thread of its own. Its place is free when it returns, not before.

        Those of the loop's pool are also needed to look up queues, and the loop cannot end
        before they do.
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
            with suppress(RuntimeError):  # the loop has ended meanwhile
                loop.call_soon_threadsafe(complete, found, error)

        try:
            threading.Thread(target=call, name="embedq-login", daemon=True).start()
        except BaseException:
            self._slots.release()
            raise
        return await future
