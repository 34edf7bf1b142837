"""TEMP-ALIAS."""

# ruff: noqa: I001, RUF022, RUF100, PLC0414, N811
from embedq.ipc.rpc import OnProgress as OnProgress
from embedq.ipc.rpc import Handler as Verb
from embedq.ipc.rpc import Invoke as Ask
from embedq.ipc.rpc import MethodSpec as Form
from embedq.ipc.rpc import method_specs as forms
from embedq.ipc.rpc import rpc_handlers as served
from embedq.ipc.rpc import encode_arguments as encoded
from embedq.ipc.rpc import admin_proxy as remote

__all__ = ["OnProgress", "Verb", "Ask", "Form", "forms", "served", "encoded", "remote"]
