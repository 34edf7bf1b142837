"""Communication between the host of a database and its clients, over ZeroMQ and Unix sockets.

See docs/internals/ipc.md for an overview.
"""
