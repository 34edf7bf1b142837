"""Choose the master and the default settings of a new Spark session."""

from __future__ import annotations

import os
import re
import socket
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from embedq.errors import InvalidOption, short_repr
from embedq.platform.processes import usable_cores
from embedq.spark.home import linked_spark_home
from embedq.spark.missing_text import arrow_defaults

MASTER: Final = "spark.master"
REMOTE: Final = "spark.remote"
BIND_ADDRESS: Final = "spark.driver.bindAddress"
LOOPBACK: Final = "127.0.0.1"
_LOOPBACK_MASTER: Final = re.compile(r"spark://(localhost|127\.[0-9.]+|\[::1\]):[0-9]+")
#: The defaults that a Spark Connect client can also set.
SQL_DEFAULTS: Final = {"spark.sql.session.timeZone": "UTC"}
_DEFAULTS: Final = {
    **SQL_DEFAULTS,
    "spark.ui.showConsoleProgress": "false",
    # A retry waits this long for the workers of a cancelled job. Spark's default is 2 s.
    "spark.python.task.killTimeout": "500ms",
    # Each queue gets its own scheduler pool.
    "spark.scheduler.mode": "FAIR",
}
#: Task attempts in local mode. Plain `local[*]` never retries a task.
_TASK_ATTEMPTS: Final = 4
_LOG4J_CONFIG: Final = Path(__file__).with_name("log4j2.properties")


def requested_settings(master: str | None, conf: Mapping[str, object]) -> dict[str, str]:
    """Convert the arguments of `session` to Spark settings. Raises InvalidOption."""
    settings = {REMOTE if master.startswith("sc://") else MASTER: master} if master else {}
    for key, value in conf.items():
        if not key.startswith("spark."):
            raise InvalidOption(
                f"session({key}={short_repr(value)}): setting names must start with 'spark.'",
                hint='write **{"spark.driver.memory": "2g"}',
                argument=key,
            )
        settings[key] = str(value).lower() if isinstance(value, bool) else str(value)
    return settings


def remote_url(requested: Mapping[str, str]) -> str | None:
    """Return the Spark Connect URL, if any. Raises InvalidOption if a master is also requested."""
    url = requested.get(REMOTE) or os.environ.get("SPARK_REMOTE") or None
    if url is not None and MASTER in requested:
        source = REMOTE if REMOTE in requested else "SPARK_REMOTE"
        raise InvalidOption(  # the URL is omitted, because it may contain a token
            f"the master {requested[MASTER]!r} cannot be used with Spark Connect, which {source} "
            "selects",
            hint=f"remove either the master or {source}",
            argument="master",
        )
    return url


def is_submitted() -> bool:
    """Return whether spark-submit has already chosen a master and started the JVM."""
    return "PYSPARK_GATEWAY_PORT" in os.environ


def has_submit_exited() -> bool:
    """Return whether the JVM of spark-submit no longer accepts connections."""
    if not is_submitted():
        return False
    try:
        socket.create_connection((LOOPBACK, int(os.environ["PYSPARK_GATEWAY_PORT"])), 1).close()
    except OSError as error:
        return isinstance(error, ConnectionRefusedError)
    return False


def is_local(settings: Mapping[str, str]) -> bool:
    """Return whether the settings select a master whose executors run on this machine."""
    return settings.get(MASTER, "").startswith("local")


def needs_external_address(settings: Mapping[str, str]) -> bool:
    """Return whether the driver must choose an address that other machines can reach."""
    if is_local(settings) or _LOOPBACK_MASTER.fullmatch(settings.get(MASTER, "")):
        return False
    bound = settings.get(BIND_ADDRESS)
    return bound is None or (bound != LOOPBACK and "spark.driver.host" not in settings)


def classic_settings(requested: Mapping[str, str]) -> dict[str, str]:
    """Add the master and its defaults to the settings of a session that runs its own driver."""
    return {**classic_defaults(requested.get(MASTER)), **requested}


def classic_defaults(master: str | None) -> dict[str, str]:
    """Return the master and the defaults for it."""
    defaults = _DEFAULTS | arrow_defaults()
    if is_submitted():
        return defaults
    cores = str(max(2, usable_cores()))  # at least two, so that jobs can overlap
    defaults[MASTER] = master or f"local[{cores},{_TASK_ATTEMPTS}]"
    if is_local(defaults):
        defaults |= {
            "spark.ui.enabled": "false",
            BIND_ADDRESS: LOOPBACK,
            "spark.driver.host": LOOPBACK,
            "spark.sql.shuffle.partitions": cores,
            "spark.default.parallelism": cores,
        }
    return defaults


def launch_variables(settings: Mapping[str, str]) -> dict[str, str]:
    """Return the environment variables for the start of the JVM."""
    # As `spark.driver.extraJavaOptions`, the option would replace those of spark-defaults.conf.
    logging = f"-Dlog4j2.configurationFile={_LOG4J_CONFIG.as_uri()}"
    variables = {"SPARK_SUBMIT_OPTS": f"{logging} {os.environ.get('SPARK_SUBMIT_OPTS', '')}"}
    if is_local(settings):  # otherwise Spark looks for an external address and prints a warning
        variables["SPARK_LOCAL_IP"] = os.environ.get("SPARK_LOCAL_IP", LOOPBACK)
        if "SPARK_HOME" not in os.environ and (home := linked_spark_home()) is not None:
            variables["SPARK_HOME"] = str(home)
    return variables
