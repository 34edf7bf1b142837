"""TEMP-ALIAS."""
# ruff: noqa: F401, I001, PLC0414

from embedq.storage.files import translate_os_error as os_failure
from embedq.storage.files import PRIVATE_MODE as PRIVATE
from embedq.storage.files import filesystem_of as filesystem_of
from embedq.storage.files import Mount as Mount
from embedq.storage.files import prepare as prepare
from embedq.storage.files import AUXILIARY_SUFFIXES as _BESIDE
