"""Files are opened in a way that keeps them off descriptors 0 to 2."""

import re

import pytest

from tests.checkout import ROOT

#: A call of `os.open` for anything but a device.
PLAIN_OPEN = re.compile(r'\bos\.open\((?!os\.devnull|"/dev/)')


@pytest.mark.slow
def test_only_open_descriptor_calls_os_open():
    callers = [
        path.relative_to(ROOT).as_posix()
        for package in ("embedq", "transports")
        for path in (ROOT / package).rglob("*.py")
        if PLAIN_OPEN.search(path.read_text("utf-8"))
    ]
    assert callers == ["embedq/platform/posix/files.py"]
