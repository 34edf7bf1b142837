"""TEMP-ALIAS."""

# ruff: noqa: I001, RUF022, RUF100, PLC0414, N811
from embedq.ipc.runtime_dir import MAX_SOCKET_PATH as LONGEST
from embedq.ipc.runtime_dir import HostInfo as Found
from embedq.ipc.runtime_dir import resolve_runtime_dir as folder_of
from embedq.ipc.runtime_dir import create_runtime_dir as make_folder
from embedq.ipc.runtime_dir import socket_path as socket_path
from embedq.ipc.runtime_dir import endpoint_of as endpoint_of
from embedq.ipc.runtime_dir import find_host as find_host
from embedq.ipc.runtime_dir import previous_sessions as sessions_left
from embedq.ipc.runtime_dir import progress_path as marks_path
from embedq.ipc.runtime_dir import remove_stale_files as tidy
from embedq.ipc.runtime_dir import remove as remove

__all__ = [
    "LONGEST",
    "Found",
    "folder_of",
    "make_folder",
    "socket_path",
    "endpoint_of",
    "find_host",
    "sessions_left",
    "marks_path",
    "tidy",
    "remove",
]
