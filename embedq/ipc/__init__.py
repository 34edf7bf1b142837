"""Communication between the host of a database and its client processes, over ZeroMQ.

See docs/internals/ipc.md for an overview.
"""
