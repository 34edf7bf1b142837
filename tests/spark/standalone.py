"""A local standalone cluster whose workers have distinct loopback addresses.

Spark never starts a speculative attempt on the host of the first attempt, and the workers of
`local-cluster` share one address.
"""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

from tests.processes import kill, lines_until
from tests.spark.conftest import QUICK_JAVA

#: Sends the startup messages of the master and the workers to stdout.
_LOG: Final = """\
rootLogger.level = error
rootLogger.appenderRef.stdout.ref = console
logger.deploy.name = org.apache.spark.deploy
logger.deploy.level = info
appender.console.type = Console
appender.console.name = console
appender.console.target = SYSTEM_OUT
appender.console.layout.type = PatternLayout
appender.console.layout.pattern = %m%n
"""
_TIMEOUT_S: Final = 240.0


@contextmanager
def cluster(folder: Path, environment: dict[str, str], hosts: list[str]) -> Iterator[str]:
    """Start a master and one single-core worker per host, and yield the master's URL."""
    log = folder / "cluster.properties"
    log.write_text(_LOG)
    options = f"{QUICK_JAVA} -Dlog4j2.configurationFile={log.as_uri()}"
    shared = {**environment, "SPARK_DAEMON_MEMORY": "256m", "SPARK_DAEMON_JAVA_OPTS": options}
    with ExitStack() as stack:

        def start(host: str, name: str, *words: str) -> subprocess.Popen[str]:
            program = Path(environment["SPARK_HOME"], "bin", "spark-class")
            where = ["--host", host, "--port", "0", "--webui-port", "0"]
            process = subprocess.Popen(
                [program, f"org.apache.spark.deploy.{name}", *where, *words],
                stdout=subprocess.PIPE,
                text=True,
                start_new_session=True,
                env={**shared, "SPARK_LOCAL_IP": host},
            )
            stack.callback(process.communicate)
            stack.callback(kill, process)
            return process

        master = start("127.0.0.1", "master.Master")
        line = lines_until(master, "Starting Spark master at", _TIMEOUT_S)[-1]
        address = line.split()[-1]
        work = str(folder / "work")
        given = ["--cores", "1", "--memory", "700m", "--work-dir", work, address]
        workers = [start(host, "worker.Worker", *given) for host in hosts]
        for worker in workers:
            lines_until(worker, "Successfully registered with master", _TIMEOUT_S)
        yield address
