"""The pipelines on an S3-compatible server on loopback. `.ci/run s3` installs it and the client.

This file, run as a script, is the Spark driver.
"""

import json
import os
import re
import subprocess
import sys
import time
from datetime import timedelta
from pathlib import Path

import pytest

#: A virtual environment with moto, and with the package that contains the client's jars.
TOOLS = os.environ.get("EMBEDQ_TEST_S3")
JARS = ("hadoop-aws-*.jar", "aws-java-sdk-bundle-*.jar")
DAY_S = 86_400
SERVER = """
import sys
from moto.server import ThreadedMotoServer

server = ThreadedMotoServer("127.0.0.1", 0, verbose=False)
server.start()
print(server.get_host_and_port()[1], flush=True)
sys.stdin.read()
"""
#: Clients must not look for credentials or a region on the network.
OFFLINE = {"AWS_EC2_METADATA_DISABLED": "true", "AWS_REGION": "us-east-1"}


@pytest.fixture
def endpoint():
    """The URL of a server that has the empty bucket `lake`."""
    import httpx

    with subprocess.Popen(
        [f"{TOOLS}/bin/python", "-c", SERVER],
        env=OFFLINE,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        text=True,
    ) as server:
        try:
            url = f"http://127.0.0.1:{int(server.stdout.readline())}"
            httpx.put(f"{url}/lake", timeout=120, trust_env=False).raise_for_status()
            yield url
        finally:
            server.kill()


@pytest.mark.spark
@pytest.mark.skipif(not TOOLS, reason="only on an S3 server; run `.ci/run s3`")
def test_archive_compaction_expiry_and_report(spark_settings, spark_env, endpoint, tmp_path):
    import httpx

    from tests import processes

    jars = [str(next(Path(TOOLS).rglob(pattern))) for pattern in JARS]
    class_path = "spark.driver.extraClassPath"
    s3a = {
        "endpoint": endpoint,
        "endpoint.region": "us-east-1",
        "path.style.access": "true",
        "aws.credentials.provider": "org.apache.hadoop.fs.s3a.SimpleAWSCredentialsProvider",
        "access.key": "testing",
        "secret.key": "testing",
        # The defaults of newer Hadoop versions have units, which this client cannot parse.
        "connection.establish.timeout": "60000",
        "connection.timeout": "200000",
        "connection.request.timeout": "0",
        "multipart.purge.age": "86400",
        "threads.keepalivetime": "60",
    }
    settings = spark_settings | {f"spark.hadoop.fs.s3a.{name}": s3a[name] for name in s3a}
    settings[class_path] = os.pathsep.join([settings[class_path], *jars])
    environment = {name: os.environ[name] for name in os.environ if not name.startswith("AWS_")}
    done = processes.run(
        [sys.executable, __file__, json.dumps(settings)],
        env=environment | spark_env | OFFLINE,
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=840,
    )
    assert done.returncode == 0, done.stderr[-6000:]
    listing = httpx.get(f"{endpoint}/lake", timeout=120, trust_env=False).text
    keys = re.findall(r"<Key>(.*?)</Key>", listing)
    assert "report/report.html" in keys
    assert {key for key in keys if re.fullmatch(r"archive/.*\.parquet", key)} == {
        uri.removeprefix("s3a://lake/") for uri in json.loads(done.stdout.splitlines()[-1])
    }


def run_pipelines(spark):
    """Archive rows that are 30, 20, 10 and 0 days old, and return the files that remain."""
    from embedq.broker.host import open_engine
    from embedq.clock import VirtualClock
    from embedq.policy import QueuePolicy
    from embedq.spark.pipelines import archive, committed_files, compact, report

    folder, clock = "s3a://lake/archive", VirtualClock(time.time() - 30 * DAY_S)
    with open_engine("q.db", clock=clock, maintenance=False) as engine:
        queue = engine.queue("orders", QueuePolicy(retain_ms=99_000 * DAY_S))

        def add_batch():
            engine.put_many(queue, [b"x"])
            engine.ack(*engine.claim(engine.group(queue), 1))
            clock.advance(10 * DAY_S)
            source = {"path": str(Path("q.db").resolve()), "subscribe": "orders"}
            assert archive(spark, source, folder).rows == 1

        for _ in range(3):
            add_batch()
        assert compact(spark, folder) == (2, 1, 2)
        assert compact(spark, folder, keep=timedelta(days=25)) == (1, 1, 1)
        assert report(spark, folder, "s3a://lake/report").deliveries == 2
        assert compact(spark, folder, keep="5d") == (2, 2, 0)
        add_batch()
    files = committed_files(folder, spark=spark)
    assert spark.read.parquet(*files).count() == 1
    return files


if __name__ == "__main__":
    from embedq.spark import session

    json.dump(run_pipelines(session(**json.loads(sys.argv[1]))), sys.stdout)
