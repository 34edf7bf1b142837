"""TEMP-ALIAS."""
# ruff: noqa: F401, I001, PLC0414

from embedq.storage.lockfile import owner_of as owner_of
from embedq.storage.lockfile import exclude_owners as owners_kept_out
from embedq.storage.lockfile import Owner as Owner
