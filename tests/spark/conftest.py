"""The shared Spark session.

Tests that use the `spark` fixture are marked automatically; other tests that need PySpark use
`@pytest.mark.spark`. Modules import PySpark lazily, so that collection works without it.
"""

from __future__ import annotations

import os
import shlex
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from pyspark.sql import SparkSession

HERE = Path(__file__).parent

#: Options for a short-lived JVM, which spends most of its time loading and compiling classes.
QUICK_JAVA = (
    "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC -XX:MetaspaceSize=256m "
    "-XX:+UnlockDiagnosticVMOptions -XX:-BytecodeVerificationRemote"
)


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark Spark tests as slow and group them, so that they share one JVM."""
    for item in items:
        if "spark" in getattr(item, "fixturenames", ()) and HERE in item.path.parents:
            item.add_marker(pytest.mark.spark)
            # Older PySpark releases do not close the socket of collect().
            item.add_marker(pytest.mark.filterwarnings("ignore:unclosed <socket:ResourceWarning"))
        if "spark_java" in getattr(item, "fixturenames", ()):
            # Any of these tests may start a JVM, which takes minutes on an overloaded machine.
            item.add_marker(pytest.mark.timeout(900))  # a mark of the test takes precedence
        if item.get_closest_marker("spark"):
            item.add_marker(pytest.mark.xdist_group("spark"))
            item.add_marker(pytest.mark.slow)


@pytest.fixture(scope="session")
def spark_settings(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """Settings for every test session, including those in subprocesses."""
    scratch = tmp_path_factory.mktemp("spark")
    return {
        "spark.driver.memory": "1g",
        "spark.driver.extraJavaOptions": QUICK_JAVA,
        "spark.local.dir": str(scratch / "local"),
        "spark.sql.warehouse.dir": str(scratch / "warehouse"),
        "spark.sql.shuffle.partitions": "2",
        "spark.default.parallelism": "2",
        "spark.connect.grpc.binding.address": "127.0.0.1",
        "spark.connect.grpc.binding.port": "0",
        # Compiling generated code takes longer than interpreting queries this small.
        "spark.sql.codegen.wholeStage": "false",
    }


@pytest.fixture(scope="session")
def spark_java() -> str:
    """The packaged Java with its shim or, if this PySpark cannot use it, the system's Java."""
    from embedq.spark import java

    home = java._from_package()
    packaged = home and java.inspect_runtime(home)
    return str(java.with_shim(packaged) if packaged else java.java_home())


@pytest.fixture(scope="session")
def spark_python(tmp_path_factory: pytest.TempPathFactory) -> str:
    """A PYSPARK_PYTHON whose workers import the installed PySpark instead of Spark's archives.

    The archives contain no bytecode, and a worker reads their directories again for every task.
    """
    script = tmp_path_factory.mktemp("python") / "python"
    script.write_text(
        "#!/bin/sh\n"
        "PYTHONPATH=$(echo \"$PYTHONPATH\" | sed -E 's/[^:]*[.](zip|jar)(:|$)//g')\n"
        f'exec {shlex.quote(sys.executable)} "$@"\n'
    )
    script.chmod(0o755)
    return str(script)


@pytest.fixture(scope="session")
def spark(
    spark_settings: dict[str, str], spark_java: str, spark_python: str
) -> Iterator[SparkSession]:
    """The shared session. Tests must not stop it or leave settings, views or queries."""
    from embedq.spark import session

    before = dict(os.environ)
    os.environ["JAVA_HOME"] = spark_java
    os.environ["PYSPARK_PYTHON"] = spark_python
    running = session("embedq-tests", master="local[2,2]", **spark_settings)
    # Only the JVM needs these variables.
    os.environ.clear()
    os.environ.update(before)
    yield running
    running.stop()
