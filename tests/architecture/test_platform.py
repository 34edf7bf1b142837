"""Only `embedq.platform` depends on the operating system.

The type check for Windows finds the remaining names that Windows lacks. See tools/check.py.
"""

import ast
import re

import pytest

from tests.checkout import PACKAGES, ROOT

PLATFORM = ROOT / "embedq" / "platform"
MODULES = r"""(?x)
    fcntl | termios | tty | pty | pwd | grp | resource | posix | syslog | select | selectors
    | msvcrt | winreg | _winapi | nt | ctypes\.wintypes | embedq\.platform\.(posix|windows)(\..*)?
"""
#: Tests of the platform, and names that Windows lacks or gives another meaning.
NAMES = r"""(?x)
    sys\.(platform|getwindowsversion)
    | os\.(name|uname|fork|register_at_fork|kill\w*|get(e?[ug]id|ppid|pgid)|p(read|write)|f?chown
        |f?chmod|statvfs|sysconf|sched_\w+|pidfd_open|O_(NOFOLLOW|NONBLOCK|CLOEXEC|DIRECTORY))
    | signal\.(SIG(KILL|HUP|USR.|ALRM|CHLD|STOP|CONT|QUIT|PIPE|BREAK)|pthread_\w+|setitimer|alarm)
    | socket\.(AF_UNIX|SO_REUSE\w+|SO_PEERCRED|SO_LINGER|(send|recv)_fds)
    | ctypes\.(WinDLL|windll)
    | .*\.st_[ug]id
"""
KEYWORDS = {"start_new_session", "pass_fds", "preexec_fn", "process_group", "creationflags"}


def dependencies(source):
    """Return the parts of a module that depend on the operating system."""
    found = []
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Import(names):
                found += [each.name for each in names if re.fullmatch(MODULES, each.name)]
            case ast.ImportFrom(str(module), names):
                found += [
                    name
                    for name in (module, *(f"{module}.{each.name}" for each in names))
                    if re.fullmatch(MODULES, name) or re.fullmatch(NAMES, name)
                ]
            case ast.Attribute(ast.Name(owner), attribute):
                found += filter(re.compile(NAMES).fullmatch, [f"{owner}.{attribute}"])
            case ast.Attribute(_, "st_uid" | "st_gid" as name):
                found.append(name)
            case ast.Call(ast.Name("hasattr"), [ast.Name("os" | "signal" | "socket"), _]):
                found.append(ast.unparse(node))
            case ast.keyword(str(name)) if name in KEYWORDS:
                found.append(name)
            case ast.Constant(str(text)) if text.startswith(("/proc", "/dev/", "/sys/")):
                found.append(text)
    return found


@pytest.mark.essential(windows=False)
def test_other_packages_do_not_depend_on_the_operating_system():
    found = {
        path.relative_to(ROOT).as_posix(): names
        for package in PACKAGES
        for path in (ROOT / package).rglob("*.py")
        if not path.is_relative_to(PLATFORM) and (names := dependencies(path.read_bytes()))
    }
    assert found == {}


@pytest.mark.parametrize(
    "source",
    [
        "import fcntl",
        "from select import poll",
        "from os import pread",
        "from embedq.platform import posix",
        "from embedq.platform.windows.api import CreateFile",
        "sys.platform == 'linux'",
        "hasattr(os, 'fork')",
        "os.kill(pid, 0)",
        "path.stat().st_uid",
        "Popen(command, start_new_session=True)",
        "Path('/proc/self')",
    ],
)
def test_a_dependency_is_detected(source):
    assert dependencies(source)


def public_names(path):
    names = set()
    for node in ast.parse(path.read_bytes()).body:
        match node:
            case (
                ast.FunctionDef(name)
                | ast.ClassDef(name)
                | ast.AnnAssign(ast.Name(name))
                | ast.Assign([ast.Name(name)])
            ):
                names.add(name)
    return {name for name in names if not name.startswith("_")}


@pytest.mark.parametrize("path", sorted(PLATFORM.glob("posix/*.py")), ids=lambda path: path.stem)
def test_windows_implements_every_name(path):
    assert public_names(path) <= public_names(PLATFORM / "windows" / path.name)
