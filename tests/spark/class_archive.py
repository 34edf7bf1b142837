"""Class data sharing for the tests that start their own JVM.

Such a JVM spends almost half of its time loading classes. The shared JVM lists the classes that it
has loaded, and the others map an archive of these. A JVM ignores an archive that is missing or
does not match its class path, so the archive affects only the speed of a test.
"""

from __future__ import annotations

import os
from pathlib import Path

from tests import processes

#: The libraries that contain most of the loaded classes. Java searches the jars in order.
_SEARCHED_FIRST = (
    "slf4j-api spark-catalyst spark-sql scala-library spark-core hadoop-client log4j "
    "scala-reflect spark-common jackson parquet janino netty arrow"
).split()


def class_path(spark_home: str) -> str:
    """Return Spark's jars. The class path of a JVM must start with these to use the archive."""
    folder = Path(spark_home, "jars")
    jars = (jar for name in [*_SEARCHED_FIRST, ""] for jar in sorted(folder.glob(f"{name}*.jar")))
    return os.pathsep.join(map(str, dict.fromkeys(jars)))


def create(class_list: Path, java: list[str]) -> str:
    """Archive the listed classes with the command `java`, and return the options to use them."""
    # The JVM may still be writing the last line. Only the classes of other loaders have a source.
    lines = class_list.read_text().split("\n")[:-1]
    selected = class_list.with_name("selected.txt")
    selected.write_text("".join(f"{line}\n" for line in lines if " source: " not in line))
    archive = f"-XX:SharedArchiveFile={class_list.with_name('classes.jsa')}"
    command = [*java, "-Xshare:dump", f"-XX:SharedClassListFile={selected}", archive]
    processes.run(command, capture_output=True, check=False, timeout=600)
    # Warnings about the archive would go to stdout, which the tests parse.
    return f"{archive} -XX:ArchiveRelocationMode=0 -Xlog:disable"
