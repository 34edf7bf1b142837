"""TEMP-ALIAS."""

# ruff: noqa: I001, RUF022, RUF100, PLC0414, N811
from embedq.ipc.progress import SUFFIX as SUFFIX
from embedq.ipc.progress import SLOTS as PLACES
from embedq.ipc.progress import DONE_BIT as DONE_BIT
from embedq.ipc.progress import FAILED_BIT as FAILED_BIT
from embedq.ipc.progress import LISTENER_BIT as OUTSIDE_BIT
from embedq.ipc.progress import Progress as Progress
from embedq.ipc.progress import ProgressTable as Marks
from embedq.ipc.progress import encode_word as word_of
from embedq.ipc.progress import decode_words as progress_of
from embedq.ipc.progress import read_slots as read_marks
from embedq.ipc.progress import read_words as read_all
from embedq.ipc.progress import owner_pid as owner_of
from embedq.ipc.progress import is_alive as is_alive

__all__ = [
    "SUFFIX",
    "PLACES",
    "DONE_BIT",
    "FAILED_BIT",
    "OUTSIDE_BIT",
    "Progress",
    "Marks",
    "word_of",
    "progress_of",
    "read_marks",
    "read_all",
    "owner_of",
    "is_alive",
]
