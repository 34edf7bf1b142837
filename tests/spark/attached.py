"""Runs a program in its own Python process, but with a session in the shared JVM.

As a script, this file takes the path of the program and its arguments.
"""

import os
import runpy
import sys
from pathlib import Path


def run(spark, command, env, **options):
    """Like `processes.run` for `python COMMAND`. Spark's workers use the PYTHONPATH of `env`."""
    from tests import processes

    jvm, context = spark._jvm, spark.sparkContext
    # A gateway calls back into one Python process only, so the program needs its own.
    gateway = jvm.org.apache.spark.api.python.Py4JServer(context._jsc.getConf())
    gateway.start()
    env = env | {
        "PYSPARK_GATEWAY_PORT": str(gateway.getListeningPort()),
        "PYSPARK_GATEWAY_SECRET": gateway.secret(),
        "PYSPARK_PYTHON": context.pythonExec,
    }
    try:
        return processes.run([sys.executable, "-P", __file__, *command], env=env, **options)
    finally:
        jvm.SparkSession.setDefaultSession(spark._jsparkSession)
        gateway.shutdown()


def attach():
    """Create the session that `embedq.spark.session()` then finds."""
    from pyspark import SparkConf, SparkContext
    from pyspark.java_gateway import launch_gateway
    from pyspark.sql import SparkSession

    gateway = launch_gateway()
    shared = gateway.jvm.SparkSession.getDefaultSession().get()
    running = gateway.jvm.JavaSparkContext(shared.sparkContext())
    context = SparkContext(gateway=gateway, jsc=running, conf=SparkConf(_jconf=running.getConf()))
    path = os.environ.get("PYTHONPATH", "")
    if any(Path(each, "embedq").is_dir() for each in filter(None, path.split(os.pathsep))):
        # Workers start in the directory of the JVM, which contains the current embedq.
        context.environment |= {"PYTHONPATH": path, "PYTHONSAFEPATH": "1", "FRESH_EMBEDQ": "1"}
    SparkSession(context, shared.newSession())


if __name__ == "__main__":
    attach()
    del sys.argv[0]
    sys.path.insert(0, str(Path(sys.argv[0]).parent))
    runpy.run_path(sys.argv[0], run_name="__main__")
