"""TEMP-ALIAS."""
# ruff: noqa: F401, I001, PLC0414

from embedq.storage.crashlog import USED_BY_OTHER_STORE as ANOTHER
from embedq.storage.crashlog import USED_BY_APPLICATION as ELSEWHERE
from embedq.storage.crashlog import RECORDING as KEPT
from embedq.storage.crashlog import UNAVAILABLE as UNABLE
from embedq.storage.crashlog import read as read
from embedq.storage.crashlog import parse_fatal_error as parsed
from embedq.storage.crashlog import CrashLog as LastWords
