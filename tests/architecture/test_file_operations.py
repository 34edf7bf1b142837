"""All code renames and deletes files through `embedq.platform.retry`."""

import ast
import re

import pytest

from tests.checkout import PACKAGES, ROOT

METHODS = {"unlink", "rmdir", "rmtree", "removedirs", "renames"}
FUNCTIONS = {"os": {*METHODS, "remove", "rename", "replace"}, "shutil": {"rmtree", "move"}}
CANDIDATES = r"unlink|rmdir|rmtree|rename|shutil|TemporaryDirectory|\.replace\b|os\.re|from os "
#: The calls that must not wait, because the file is usually open for longer.
WITHOUT_RETRY = {
    "embedq/platform/windows/files.py": ["path.unlink"],
    "embedq/platform/windows/locks.py": ["unused.unlink"],
}


def operations(source):
    """Return the renames and deletions in a module."""
    found = []
    if not re.search(CANDIDATES, source):  # parsing every module takes seconds
        return found
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.ImportFrom(str(module), names):
                found += [each.name for each in names if each.name in FUNCTIONS.get(module, ())]
            case ast.Attribute(ast.Name(module), name) if name in FUNCTIONS.get(module, ()):
                found.append(ast.unparse(node))
            case ast.Attribute(_, name) if name in METHODS:
                found.append(ast.unparse(node))
            # The methods of Path take one argument, and `str.replace` takes two.
            case ast.Call(ast.Attribute(owner, "rename" | "replace"), [_], []):
                if not ast.unparse(owner).endswith(("structs", "dataclasses")):
                    found.append(ast.unparse(node.func))
            case ast.Call(function, _, keywords) if ast.unparse(function).endswith(
                "TemporaryDirectory"
            ):
                if "ignore_cleanup_errors" not in {each.arg for each in keywords}:
                    found.append("TemporaryDirectory")
    return found


@pytest.mark.essential(windows=False)
def test_no_code_bypasses_the_retry():
    platform = ROOT / "embedq" / "platform"
    found = {
        path.relative_to(ROOT).as_posix(): names
        for package in PACKAGES
        for path in (ROOT / package).rglob("*.py")
        if path != platform / "retry.py"
        and path.parent != platform / "posix"
        and (names := operations(path.read_text("utf-8")))
    }
    assert found == WITHOUT_RETRY


@pytest.mark.parametrize(
    "source",
    [
        "path.unlink(missing_ok=True)",
        "path.rename(other)",
        "path.replace(other)",
        "callback(path.rmdir)",
        "os.replace(a, b)",
        "os.remove(a)",
        "from os import rename",
        "shutil.rmtree(a)",
        "shutil.move(a, b)",
        "tempfile.TemporaryDirectory()",
    ],
)
def test_a_direct_operation_is_detected(source):
    assert operations(source)
