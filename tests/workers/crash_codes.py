"""The exit codes and the description of a crash on this platform."""

from tests.platforms import WINDOWS

SEGFAULT, ABORTED = (0xC0000005, 3) if WINDOWS else (-11, -6)
SEGFAULT_TEXT = "access violation" if WINDOWS else "Segmentation fault"
