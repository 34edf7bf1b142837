"""The command, environment and probes of examples/kubernetes.yaml work in a pod.

The pod consists of Linux namespaces, with the manifest's user and a read-only root.
"""

import os
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
import yaml

from embedq.ipc import keys
from tests.app.namespaces import CONTAINER, can_have_namespaces
from tests.docs.deployment_page import MANIFEST, only_block
from tests.polling import wait_until
from tests.processes import PYTHONPATH, TIMEOUT_S, run
from tests.storage.volumes import apply_fs_group, project_secret

CLAIM, DEPLOYMENT = yaml.safe_load_all(MANIFEST)
POD = DEPLOYMENT["spec"]["template"]["spec"]
(WORKER,) = POD["containers"]
TASKS = """
import os
from pathlib import Path
from embedq import Broker
from embedq.ipc import keys
from embedq.net.auth import TokenFile

broker = Broker()
secret = Path(os.environ["SECRET"])
assert keys.allowed(keys.host_keys(secret).clients) and keys.client_keys(secret)
TokenFile(secret / "tokens")

@broker.job
def ship(order: str) -> None:
    (Path(broker.settings.path).parent / order).write_text(str(os.geteuid()))
"""
#: Makes everything read-only, except for the volumes in $0.
MOUNTS = """
mount --bind "$0" "$0" && mount --bind -o ro "$SECRET" "$SECRET" && mount -o remount,bind,ro / &&
exec "$@"
"""


def test_the_parts_of_the_manifest_refer_to_each_other():
    volumes, mounts = POD["volumes"], WORKER["volumeMounts"]
    assert volumes[0]["persistentVolumeClaim"]["claimName"] == CLAIM["metadata"]["name"]
    assert [each["name"] for each in mounts] == [each["name"] for each in volumes]
    assert str(Path(WORKER["args"][1]).parent.as_posix()) == mounts[1]["mountPath"]
    assert WORKER["startupProbe"]["exec"] == WORKER["livenessProbe"]["exec"]
    assert str(WORKER["command"]).replace("'", '"') in only_block("dockerfile")


class Pod:
    """Runs commands with the user, the environment and the mounts of the worker container."""

    def __init__(self, folder):
        self.folder, self.volume = folder, folder / "data"
        self.security = POD["securityContext"]
        mount = WORKER["volumeMounts"][0]["mountPath"]
        self.env = {**os.environ, "PYTHONPATH": PYTHONPATH, "SECRET": str(folder / "secret")}
        for each in WORKER["env"]:
            self.env[each["name"]] = each["value"].replace(mount, str(self.volume))
        self.volume.mkdir()
        self.volume.chmod(0o777)  # as an emptyDir, and the volumes of some provisioners
        (self.volume / "tmp").mkdir()
        (self.volume / "tmp").chmod(0o777)
        self.env.pop("XDG_RUNTIME_DIR", None)
        self.env["TMPDIR"] = str(self.volume / "tmp")
        (folder / "shop").mkdir()
        (folder / "shop" / "worker.py").write_text(TASKS)
        source = folder / "keys"
        keys.new_pair(source, "host")
        keys.allow(source, "ada", keys.new_pair(source, "ada").public)
        (source / "tokens").write_text("ada " + "t" * 32)
        project_secret(source, folder / "secret", 0o440, self.security["fsGroup"])

    def command(self, program, *arguments):
        assert program == "python"
        arguments = [each.replace("/tmp/", f"{self.env['TMPDIR']}/") for each in arguments]
        user = "--reuid={runAsUser} --regid={runAsGroup} --groups={fsGroup} --pdeathsig=KILL"
        # The interpreter can be in a folder that only root can read. This allows no writes.
        read = ["--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search"]
        setpriv = ["setpriv", *user.format(**self.security).split(), *read]
        inside = ["sh", "-c", MOUNTS, self.volume, *setpriv, sys.executable, *arguments]
        return ["unshare", *CONTAINER, *inside]

    def run(self, *command):
        options = {"cwd": self.folder, "env": self.env, "capture_output": True, "text": True}
        return run(self.command(*command), **options)

    def start(self):
        apply_fs_group(self.volume, self.security["fsGroup"])
        command = self.command(*WORKER["command"], *WORKER["args"])
        return subprocess.Popen(command, cwd=self.folder, env=self.env)


@pytest.mark.slow
@pytest.mark.system
@pytest.mark.parametrize("stop", [signal.SIGTERM, 9], ids=["terminated", "killed"])
def test_the_pod_runs_jobs_and_passes_its_probes_after_a_restart(tmp_path_factory, stop):
    if not (can_have_namespaces() and os.geteuid() == 0 and shutil.which("setpriv")):
        pytest.skip("only on Linux, as root with permission to create namespaces")
    pod = Pod(tmp_path_factory.mktemp("pod"))  # a short path, as the manifest's
    probe = WORKER["livenessProbe"]["exec"]["command"]
    for order in ("first", "second"):
        with pod.start() as container:
            try:
                wait_until(lambda: container.poll() is not None or not pod.run(*probe).returncode)
                assert container.poll() is None
                done = pod.run(
                    "python", "-c", f"import shop.worker as t; t.ship.enqueue({order!r})"
                )
                assert done.returncode == 0, done.stderr
                shipped = Path(pod.env["EMBEDQ_PATH"]).with_name(order)
                wait_until(lambda file=shipped: file.exists() and file.read_text())
                assert int(shipped.read_text()) == pod.security["runAsUser"]
                children = Path(f"/proc/{container.pid}/task/{container.pid}/children")
                os.kill(int(children.read_text()), stop)
                assert (container.wait(TIMEOUT_S) == 0) == (stop == signal.SIGTERM)
            finally:
                container.kill()
        os.utime(pod.volume / "tmp" / "heartbeat", (0, time.time() - 11))
        assert pod.run(*probe).returncode == 1
