"""Machines that are Linux namespaces on one bridge. The caller must be started with `ISOLATED`."""

import os
import signal
import subprocess
from contextlib import suppress
from pathlib import Path

from tests.processes import line_of, run

#: No interface has this address, so frames for it are dropped without an error.
_UNUSED_MAC = "02:00:00:00:00:01"
#: Each machine mounts a file system of its own here.
_LOCAL = "/dev/shm"


def create_bridge():
    assert os.getpid() == 1, "the machines require a network and a process table of their own"
    run(["sh", "-ec", "ip link add switch type bridge; ip link set switch up"], check=True)


class Machine:
    """A network interface, a host name and a runtime directory."""

    def __init__(self, name, number):
        self.name, self.address = name, f"192.0.2.{number}"  # reserved for documentation
        command = ["unshare", "--net", "--uts", "--mount", "sh", "-c", "echo && exec cat"]
        self._holder = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        assert line_of(self._holder), f"{name} did not start"
        pid = self._holder.pid
        self._enter = ["nsenter", f"--target={pid}", "--net", "--uts", "--mount", "--wd=."]
        link = f"ip link add {name} type veth peer name eth0 netns {pid}"
        run(["sh", "-ec", f"{link}; ip link set {name} master switch up"], check=True)
        self._shell(
            f"echo {name} > /proc/sys/kernel/hostname",
            f"ip addr add {self.address}/24 dev eth0",
            "ip link set eth0 up",
            "ip link set lo up",
            f"mount -t tmpfs none {_LOCAL}",
        )

    def _shell(self, *commands):
        run([*self._enter, "sh", "-ec", "; ".join(commands)], check=True)

    def start(self, command, **env):
        """Start a program, whose output goes to the machine's log."""
        env = {**os.environ, "XDG_RUNTIME_DIR": _LOCAL, "TMPDIR": _LOCAL, **env}
        with Path(f"{self.name}.log").open("a") as log:
            return subprocess.Popen(
                [*self._enter, *command], stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=env
            )

    def signal_all(self, number):
        """Send a signal to every program on the machine."""
        network = Path(f"/proc/{self._holder.pid}/ns/net").readlink()
        for process in Path("/proc").glob("[0-9]*"):
            pid = int(process.name)
            with suppress(OSError):  # it has exited
                if pid != self._holder.pid and (process / "ns/net").readlink() == network:
                    os.kill(pid, number)

    def replace_disk(self):
        """Kill the remaining programs and discard their files, as a container's restart does."""
        self.signal_all(signal.SIGKILL)
        self._shell(f"umount --lazy {_LOCAL}", f"mount -t tmpfs none {_LOCAL}")

    def listening_addresses(self):
        """Return the address of each listening TCP socket."""
        done = run([*self._enter, "ss", "-Hltn"], capture_output=True, text=True, check=True)
        return [line.split()[3].rpartition(":")[0] for line in done.stdout.splitlines()]

    def isolate(self):
        """Make the bridge drop all packets between this machine and other isolated ones."""
        run(["ip", "link", "set", self.name, "type", "bridge_slave", "isolated", "on"], check=True)

    def disconnect(self, others):
        """Drop all packets between this machine and `others`."""
        self._set_neighbors(others, f"replace {{}} lladdr {_UNUSED_MAC} nud permanent")

    def reconnect(self, others):
        self._set_neighbors(others, "del {}")

    def _set_neighbors(self, others, action):
        command = f"ip neigh {action} dev eth0"
        self._shell(*(command.format(other.address) for other in others))
        for other in others:
            other._shell(command.format(self.address))
