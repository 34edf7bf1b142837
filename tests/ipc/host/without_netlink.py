"""Programs that run under the seccomp filter of `RestrictAddressFamilies` without AF_NETLINK.

The first argument names the function, which receives the other arguments.
"""

import ctypes
import errno
import json
import os
import platform
import socket
import struct
import sys
from pathlib import Path

import zmq

from embedq import Broker
from embedq.ipc.host import router
from embedq.ipc.host.tcp_bind import bind_tcp
from tests.ipc.tcp import free_port, make_keys
from tests.processes import TIMEOUT_S

#: The number of the system call `socket`, by architecture.
SOCKET_CALLS = {"x86_64": 41, "aarch64": 198}

_LOAD, _JUMP_IF_EQUAL, _RETURN = 0x20, 0x15, 0x06
_CALL_OFFSET, _FIRST_ARGUMENT_OFFSET = 0, 16
_FAIL, _ALLOW = 0x0005_0000, 0x7FFF_0000
_PR_SET_SECCOMP, _PR_SET_NO_NEW_PRIVS, _SECCOMP_MODE_FILTER = 22, 38, 2


def forbid_netlink():
    """Make netlink sockets fail in this thread, and in the threads that it starts."""
    instructions = [
        (_LOAD, 0, 0, _CALL_OFFSET),
        (_JUMP_IF_EQUAL, 0, 3, SOCKET_CALLS[platform.machine()]),
        (_LOAD, 0, 0, _FIRST_ARGUMENT_OFFSET),
        (_JUMP_IF_EQUAL, 0, 1, socket.AF_NETLINK),
        (_RETURN, 0, 0, _FAIL | errno.EAFNOSUPPORT),
        (_RETURN, 0, 0, _ALLOW),
    ]
    code = ctypes.create_string_buffer(
        b"".join(struct.pack("HBBI", *each) for each in instructions)
    )
    program = struct.pack("HP", len(instructions), ctypes.addressof(code))
    prctl = ctypes.CDLL(None).prctl
    assert prctl(_PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) == 0
    assert prctl(_PR_SET_SECCOMP, _SECCOMP_MODE_FILTER, program, 0, 0) == 0


def serve(location, folder):
    """Host a TCP client, fork, and host again on the same port."""
    forbid_netlink()
    endpoint = f"tcp://127.0.0.1:{free_port()}"
    keys = make_keys(Path(folder), "worker")
    for body in ("first host", "second host"):
        assert router.can_bind(endpoint)
        with Broker(location, role="host", endpoint=endpoint, keys=keys) as host:
            host.wait_until_served()
            assert not router.can_bind(endpoint)
            with Broker(endpoint, keys=keys) as client:
                client.queue("orders").put(body)
            with host.queue("orders").get(TIMEOUT_S) as delivery:
                print(delivery.body)  # noqa: T201
            _fork_until_exit()


def _fork_until_exit():
    """Start a child that lives as long as this process, and wait until its fork hooks have run."""
    parent, child = socket.socketpair()
    if os.fork() == 0:
        parent.close()
        child.send(b"+")
        child.recv(1)
        os._exit(0)
    child.close()
    parent.recv(1)
    parent.detach()


def compare(*endpoints):
    """Print the outcome of each bind, first with netlink and then without it."""
    with socket.create_server(("127.0.0.1", 5000)):
        unrestricted = {each: _outcome_of_bind(each) for each in endpoints}
        forbid_netlink()
        descriptors = os.listdir("/proc/self/fd")  # noqa: PTH208
        restricted = {each: _outcome_of_bind(each) for each in endpoints}
        assert os.listdir("/proc/self/fd") == descriptors  # noqa: PTH208
    print(json.dumps([unrestricted, restricted]))  # noqa: T201


def _outcome_of_bind(endpoint):
    """Return the error's name, or the bound address and whether it accepts IPv4 on loopback."""
    with zmq.Context() as context, context.socket(zmq.ROUTER) as listener:
        listener.setsockopt(zmq.IPV6, int("[" in endpoint))
        try:
            bind_tcp(listener, endpoint)
        except zmq.ZMQError as error:
            return errno.errorcode[error.errno]
        address, _, port = listener.last_endpoint.decode().rpartition(":")
        assert endpoint.endswith((":0", f":{port}"))
        with socket.socket() as client:
            return [address, client.connect_ex(("127.0.0.1", int(port))) == 0]


if __name__ == "__main__":
    {"serve": serve, "compare": compare}[sys.argv[1]](*sys.argv[2:])
