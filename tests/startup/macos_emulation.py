"""Makes a Python process on Linux resemble one on macOS. See `tests/macos.py`.

It imports only small extension modules, so that the tests of lazy imports still pass.
"""

import _signal
import _socket
import errno
import fcntl
import os
import resource
import select
import struct
import sys
from types import ModuleType

#: The size of `sun_path`, minus the terminating null byte.
MAX_SOCKET_PATH = 103

#: These see "darwin" in `sys.platform`. Other libraries would load frameworks that Linux lacks.
_DARWIN_MODULES = ("embedq", "tests.", "multiprocessing.", "__main__", "__mp_main__")
_MISSING_PATHS = ("/proc/", "/sys/", "/dev/shm/", "/dev/full/")
#: Prefixes of the names that Python 3.11 lacks on macOS, by module. `O_TMPFILE`, `listxattr` and
#: `copy_file_range` remain, because `tempfile` and `shutil` may already have detected them.
_MISSING_NAMES = {
    "os": (
        *("eventfd", "fdatasync", "getrandom", "getres", "memfd_create", "pidfd_", "pipe2"),
        *("posix_fadvise", "posix_fallocate", "sched_getaffinity", "sched_setaffinity", "setns"),
        *("setres", "splice", "timerfd_", "unshare", "waitid", "O_NOATIME", "O_PATH"),
    ),
    "fcntl": ("F_OFD_", "F_GETPIPE_SZ", "F_SETPIPE_SZ", "F_GETSIG", "F_SETSIG"),
    "resource": ("prlimit", "RUSAGE_THREAD"),
    "select": ("epoll", "EPOLL", "POLLRDHUP"),
    "signal": ("pidfd_", "sigtimedwait", "sigwaitinfo", "SIGRTM", "SIGPWR"),
    "socket": (
        *("SO_PEERCRED", "SOCK_CLOEXEC", "SOCK_NONBLOCK", "MSG_MORE"),
        *("TCP_CORK", "TCP_INFO", "TCP_KEEPIDLE", "TCP_QUICKACK", "TCP_USER_TIMEOUT"),
    ),
    "time": ("CLOCK_BOOTTIME", "pthread_getcpuclockid"),
}
_F_FULLFSYNC = 51
#: The Linux number of each lock command. 90 and 92 are Darwin's F_OFD_SETLK and F_OFD_GETLK.
_LOCK_COMMANDS = {fcntl.F_GETLK: fcntl.F_GETLK, fcntl.F_SETLK: fcntl.F_SETLK, 90: 37, 92: 36}
_DARWIN_FLOCK, _LINUX_FLOCK = struct.Struct("qqihh"), struct.Struct("hhqqi4x")

_linux_fcntl, _linux_fsync, _linux_getrusage = fcntl.fcntl, os.fsync, resource.getrusage


class _Sys(ModuleType):
    def __new__(cls, *arguments):
        return ModuleType(*arguments)  # importlib creates modules with `type(sys)`

    @property
    def platform(self):
        caller = sys._getframe(1).f_globals.get("__name__", "")
        actual = vars(self)["platform"]
        return "darwin" if actual == "linux" and caller.startswith(_DARWIN_MODULES) else actual

    @platform.setter
    def platform(self, name):
        vars(self)["platform"] = name


def _error(number, *name):
    return OSError(number, os.strerror(number), *name)


def _check_path(path, *, creates=False):
    if not isinstance(path, str | bytes | os.PathLike):
        return
    name = os.fsdecode(path)
    if f"{name}/".startswith(_MISSING_PATHS):
        raise _error(errno.ENOENT, path)
    if creates and any("\udc80" <= each <= "\udcff" for each in name):
        raise _error(errno.EILSEQ, path)  # APFS accepts only UTF-8


def _check_address(sock, address, *, binds):
    if sock.family == _socket.AF_UNIX:
        if len(os.fsencode(address)) > MAX_SOCKET_PATH:
            raise OSError("AF_UNIX path too long")
        if os.fsencode(address).startswith(b"\0"):  # an abstract socket
            raise _error(errno.ENOENT)
    elif binds and str(address[0]).startswith("127.") and address[0] != "127.0.0.1":
        raise _error(errno.EADDRNOTAVAIL)


def _audit(event, arguments):
    if event == "open":
        _check_path(arguments[0], creates=arguments[2] & os.O_CREAT)
    elif event in {"os.listdir", "os.scandir", "os.mkdir"}:
        _check_path(arguments[0], creates=event == "os.mkdir")
    elif event in {"socket.bind", "socket.connect"}:
        _check_address(*arguments, binds=event == "socket.bind")


def _hide_paths(function):
    """Wrap a function of `os` that raises no audit event."""

    def checked(path, *arguments, **options):
        _check_path(path)
        return function(path, *arguments, **options)

    for supported in (
        os.supports_dir_fd,
        os.supports_effective_ids,
        os.supports_fd,
        os.supports_follow_symlinks,
    ):
        if function in supported:
            supported.add(checked)
    setattr(os, function.__name__, checked)


def _fcntl(fd, command, argument=0, /):
    if command == _F_FULLFSYNC:
        _linux_fsync(fd)
        return 0
    if command not in _LOCK_COMMANDS:
        return _linux_fcntl(fd, command, argument)
    start, length, pid, kind, whence = _DARWIN_FLOCK.unpack(argument)
    request = _LINUX_FLOCK.pack(kind, whence, start, length, pid)
    result = _linux_fcntl(fd, _LOCK_COMMANDS[command], request)
    kind, whence, start, length, pid = _LINUX_FLOCK.unpack(result)
    return _DARWIN_FLOCK.pack(start, length, pid, kind, whence)


def _getrusage(who):
    usage = _linux_getrusage(who)
    return resource.struct_rusage((*usage[:2], usage.ru_maxrss * 1024, *usage[3:]))


def install():
    """Start the emulation, unless it has started or the system is not Linux."""
    if type(sys) is not ModuleType or sys.platform != "linux":
        return
    sys.__class__ = _Sys
    # `signal` and `socket` copy the names of their extension modules when they are imported.
    for module in filter(None, [_socket, sys.modules.get("socket")]):
        module.TCP_KEEPALIVE = module.TCP_KEEPIDLE
    modules = [os, fcntl, resource, select, _signal, _socket]
    for module in modules + [sys.modules.get(name) for name in ("signal", "socket", "time")]:
        missing = _MISSING_NAMES[module.__name__.lstrip("_")] if module else ()
        for name in dir(module):
            if name.startswith(missing):
                delattr(module, name)
        if hasattr(module, "__all__"):
            module.__all__ = [name for name in module.__all__ if not name.startswith(missing)]
    if selectors := sys.modules.get("selectors"):
        selectors.DefaultSelector = selectors.PollSelector
        del selectors.EpollSelector
    fcntl.F_FULLFSYNC, fcntl.fcntl, resource.getrusage = _F_FULLFSYNC, _fcntl, _getrusage
    for function in (os.stat, os.lstat, os.readlink, os.access):
        _hide_paths(function)
    sys.addaudithook(_audit)
