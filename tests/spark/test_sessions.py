"""Session defaults and data source discovery."""

from __future__ import annotations

import json
import os
import sys

import pytest

from embedq import InvalidOption
from embedq.spark import session, settings
from tests import processes


def test_local_session_defaults(spark):
    assert spark.range(10).selectExpr("sum(id) as total").first().total == 45
    chosen = dict(spark.sparkContext.getConf().getAll())
    assert chosen["spark.scheduler.mode"] == "FAIR"
    assert chosen["spark.ui.enabled"] == "false"
    assert chosen["spark.driver.host"] == "127.0.0.1"
    assert spark.conf.get("spark.sql.session.timeZone") == "UTC"


def test_second_call_returns_the_running_session(spark):
    assert session() is spark


def test_the_format_is_found_without_being_registered(spark):
    known = spark.newSession()._jsparkSession.sessionState().dataSourceManager()
    assert known.dataSourceExists("embedq")


def test_invalid_setting_is_rejected():
    with pytest.raises(InvalidOption, match=r"session\(memory='2g'\).*'spark\.'"):
        session(memory="2g")


CLUSTER = "spark://master:7077"


@pytest.fixture
def environment(monkeypatch):
    for name in ("PYSPARK_GATEWAY_PORT", "SPARK_REMOTE"):
        monkeypatch.delenv(name, raising=False)
    return monkeypatch


@pytest.mark.parametrize("url", [CLUSTER, "local[3]", "yarn"])
@pytest.mark.parametrize("source", ["argument", "setting"])
def test_local_defaults_apply_only_to_a_local_master(environment, source, url):
    requested = settings.requested_settings(
        url if source == "argument" else None, {"spark.master": url} if source == "setting" else {}
    )
    chosen = settings.classic_settings(requested)
    assert chosen["spark.master"] == url
    assert ("127.0.0.1" in chosen.values()) == url.startswith("local")
    assert ("spark.sql.shuffle.partitions" in chosen) == url.startswith("local")


def test_master_is_local_unless_the_program_names_another(environment):
    environment.setenv("MASTER", CLUSTER)
    environment.setenv("PYSPARK_SUBMIT_ARGS", f"--master {CLUSTER} pyspark-shell")
    assert settings.classic_settings({})["spark.master"].startswith("local[")


@pytest.mark.parametrize(
    ("master", "conf", "expected"),
    [
        ("local[2]", {}, False),
        ("yarn", {}, True),
        ("spark://localhost:7077", {}, False),
        ("spark://127.0.0.1:7077", {}, False),
        ("spark://[::1]:7077", {}, False),
        ("yarn", {"spark.driver.bindAddress": "127.0.0.1"}, False),
        ("yarn", {"spark.driver.bindAddress": "0.0.0.0", "spark.driver.host": "a"}, False),
        ("yarn", {"spark.driver.bindAddress": "0.0.0.0"}, True),
        ("yarn", {"spark.driver.host": "a"}, True),
        ("spark://localhost.example:7077", {}, True),
    ],
)
def test_local_jvm_is_replaced_only_if_its_address_is_unusable(master, conf, expected):
    assert settings.needs_external_address({"spark.master": master, **conf}) == expected


def test_submitted_master_is_kept(environment):
    environment.setenv("PYSPARK_GATEWAY_PORT", "1")
    assert not settings.classic_settings({}).keys() & {"spark.master", "spark.driver.host"}


def test_connect_url_comes_from_the_arguments_or_the_environment(environment):
    def url(master=None, **conf):
        return settings.remote_url(settings.requested_settings(master, conf))

    assert url(CLUSTER) is None
    environment.setenv("SPARK_REMOTE", "sc://a/;token=hidden")
    assert url() == "sc://a/;token=hidden"
    assert url("sc://b") == url(**{"spark.remote": "sc://b"}) == "sc://b"
    with pytest.raises(InvalidOption, match="SPARK_REMOTE") as caught:
        url(CLUSTER)
    assert "hidden" not in str(caught.value)


OWN_SESSION = """
import json, sys
from pyspark.sql import SparkSession
from embedq import Broker

settings = json.loads(sys.argv[1]) | {"spark.ui.enabled": "false"}
spark = SparkSession.builder.master("local[1]").config(map=settings).getOrCreate()
with Broker("q.db") as broker:
    queue = broker.queue("orders")
    queue.put(b"x")
    print(len(spark.read.format("embedq").options(**queue.spark_options()).load().collect()))
"""


@pytest.mark.long
@pytest.mark.spark
def test_own_session_works_in_an_unactivated_venv(spark_settings, spark_env, tmp_path):
    python3 = tmp_path / "python3"  # an interpreter without the venv's packages
    python3.write_text(f'#!/bin/sh\nexec "{sys.executable}" -S "$@"\n')
    python3.chmod(0o755)
    env = {
        name: value for name, value in (os.environ | spark_env).items() if "PYSPARK" not in name
    }
    env |= {"PATH": f"{tmp_path}:{os.defpath}", "SPARK_LOCAL_IP": "127.0.0.1"}
    done = processes.run(
        [sys.executable, "-c", OWN_SESSION, json.dumps(spark_settings)],
        env=env,
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=840,
    )
    assert done.stdout.split()[-1:] == ["1"], done.stderr[-3000:]


JAVA_OPTIONS = """
import json, os, sys
from embedq.spark import session

system = session(**json.loads(sys.argv[1]))._jvm.System
names = "from.defaults", "from.environment", "log4j2.configurationFile"
print(json.dumps([*map(system.getProperty, names), os.environ["SPARK_SUBMIT_OPTS"]]))
"""


@pytest.mark.spark
def test_java_options_of_the_user_are_kept(spark_settings, spark_env, tmp_path):
    conf, name = dict(spark_settings), "spark.driver.extraJavaOptions"
    (tmp_path / "spark-defaults.conf").write_text(f"{name} {conf.pop(name)} -Dfrom.defaults=1\n")
    env = {"SPARK_CONF_DIR": str(tmp_path), "SPARK_SUBMIT_OPTS": "-Dfrom.environment=2"}
    done = processes.run(
        [sys.executable, "-c", JAVA_OPTIONS, json.dumps(conf)],
        env=os.environ | spark_env | env,
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=840,
    )
    assert done.returncode == 0, done.stderr[-3000:]
    expected = ["1", "2", settings._LOG4J_CONFIG.as_uri(), "-Dfrom.environment=2"]
    assert json.loads(done.stdout.splitlines()[-1]) == expected


@pytest.mark.spark
@pytest.mark.parametrize(
    ("error", "starts"), [("Python worker failed to connect back", 8), ("other", 1)]
)
def test_run_query_retries_only_slow_worker_starts(error, starts):
    from unittest.mock import Mock

    from pyspark.errors import StreamingQueryException

    from embedq.spark import run_query

    start = Mock()
    start.return_value.awaitTermination.side_effect = StreamingQueryException(error)
    with pytest.raises(StreamingQueryException):
        run_query(start)
    assert start.call_count == start.return_value.stop.call_count == starts


@pytest.mark.spark
def test_data_source_names_the_version_it_needs(monkeypatch):
    from embedq import MissingExtra
    from embedq.spark import register

    monkeypatch.setattr("embedq.spark.dependencies.spark_version", lambda: (3, 5))
    with pytest.raises(MissingExtra, match=r"4\.0.*3\.5"):
        register(None)


WORKER_MODULES = """
import json, os, sys
from embedq.spark import session

def origins(_):
    import py4j, pyspark
    return [os.path.realpath(each.__file__) for each in (py4j, pyspark)]

spark = session(master="local[1]", **json.loads(sys.argv[1]))
assert spark.sparkContext.parallelize([0], 1).map(origins).collect() == [origins(0)]
assert spark._jsparkSession.sessionState().dataSourceManager().dataSourceExists("embedq")
assert "SPARK_HOME" not in os.environ
"""


@pytest.mark.long
@pytest.mark.spark
def test_local_workers_import_the_installed_pyspark(spark_settings, spark_env, tmp_path):
    env = os.environ | spark_env | {"XDG_CACHE_HOME": str(tmp_path)}
    del env["SPARK_HOME"], env["PYSPARK_PYTHON"]
    done = processes.run(
        [sys.executable, "-c", WORKER_MODULES, json.dumps(spark_settings)],
        env=env,
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=840,
    )
    assert done.returncode == 0, done.stderr[-3000:]


@pytest.mark.spark
def test_spark_home_is_kept_if_it_is_set_or_cannot_be_linked(monkeypatch, tmp_path):
    def is_replaced(master="local[1]"):
        return "SPARK_HOME" in settings.launch_variables({"spark.master": master})

    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setenv("SPARK_HOME", "/opt/spark")
    assert not is_replaced()
    monkeypatch.delenv("SPARK_HOME")
    assert (is_replaced(), is_replaced("yarn")) == (True, False)
    monkeypatch.setenv("XDG_CACHE_HOME", __file__)
    assert not is_replaced()
