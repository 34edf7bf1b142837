"""Binding of a ZeroMQ socket to a TCP address, also in a process without netlink sockets.

Before it binds, libzmq lists the network interfaces, and aborts the process if that fails. It does
not list them if it is given a socket that is already listening.
"""

from __future__ import annotations

import errno
import os
import socket

import zmq

from embedq.platform.sockets import allow_rebinding, can_list_interfaces, interface_address


def bind_tcp(router: zmq.Socket[bytes], endpoint: str) -> None:
    """Bind to `tcp://host:port`. Raises ZMQError."""
    if can_list_interfaces():
        router.bind(endpoint)
        return
    try:
        listener = _listen(endpoint, int(router.getsockopt(zmq.BACKLOG)))
    except OSError as error:
        raise zmq.ZMQError(error.errno or errno.EINVAL) from error
    with listener:
        router.setsockopt(zmq.USE_FD, listener.fileno())
        try:
            router.bind(endpoint)
            listener.detach()  # libzmq now owns the descriptor
        finally:
            router.setsockopt(zmq.USE_FD, -1)


def _listen(endpoint: str, backlog: int) -> socket.socket:
    """Return a listening socket with the options that libzmq would set. Raises OSError."""
    host, _, port = endpoint.removeprefix("tcp://").rpartition(":")
    is_ipv6 = host.startswith("[")
    listener = socket.socket(socket.AF_INET6 if is_ipv6 else socket.AF_INET)
    try:
        allow_rebinding(listener)
        if is_ipv6:
            listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
            address, _, zone = host.strip("[]").partition("%")
            address = _resolve(address, socket.AF_INET6)
            listener.bind((address, int(port), 0, _scope_id(zone)))
        else:
            listener.bind((_ipv4_address(host), int(port)))
        listener.listen(backlog)
    except BaseException:
        listener.close()
        raise
    return listener


def _ipv4_address(host: str) -> str:
    """Resolve "*", the name of an interface, an address or a host name, in the order of libzmq."""
    if host == "*":
        return ""
    return interface_address(host) or _resolve(host, socket.AF_INET)


def _scope_id(zone: str) -> int:
    """Return the index of the interface that an IPv6 address names after "%", or 0."""
    if not zone:
        return 0
    return int(zone) if zone.isdecimal() else socket.if_nametoindex(zone)


def _resolve(host: str, family: socket.AddressFamily) -> str:
    try:
        results = socket.getaddrinfo(host.encode(), None, family, flags=socket.AI_V4MAPPED)
    except socket.gaierror as error:
        raise OSError(errno.ENODEV, os.strerror(errno.ENODEV)) from error  # as libzmq reports it
    return str(results[0][4][0])
