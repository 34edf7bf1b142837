"""A job has the settings that its session factory gives a script."""

import json
from functools import cache, partial
from unittest.mock import ANY

import pytest

from embedq import Broker
from embedq.errors import SparkFailed
from embedq.spark import session
from embedq.testing import Sandbox
from tests.spark import factory_styles as styles
from tests.spark.handlers import MODE, ZONE, declare, first_factories, setting

every_mode = pytest.mark.parametrize("modes", styles.MODES.values(), ids=styles.MODES)


@pytest.fixture
def fresh(spark):
    yield partial(first_factories, spark)
    spark.sql("DROP DATABASE IF EXISTS styles")


@pytest.fixture
def broker(spark, path):
    with first_factories(spark), Broker(path, durability="normal") as broker:
        yield broker


@pytest.mark.long
@every_mode
def test_jobs_have_the_settings_of_scripts(fresh, modes):
    styles.check(styles.exact_programs, modes, fresh)


@pytest.mark.long
@every_mode
def test_factories_that_return_a_global_session(fresh, modes):
    styles.check(styles.global_programs, modes, fresh)


@pytest.mark.long
@every_mode
def test_ambiguous_setting_is_reported_and_overwrite_stays_dynamic(fresh, modes):
    styles.check(styles.ambiguous_programs, modes, fresh, is_exact=False)


@pytest.mark.long
@pytest.mark.spark
def test_factories_that_start_the_session(run_module, spark_settings):
    run_module("factory_styles", json.dumps(spark_settings))


@pytest.mark.long
def test_factories_and_sandboxes_on_connect(run_module, connect_url):
    run_module("factory_styles", connect_url)


def test_second_job_of_a_cached_factory_keeps_the_other_partitions(broker, tmp_path):
    def write(day, spark):
        rows = spark.sql(f"SELECT 'sale' AS value, {day} AS day")
        rows.write.partitionBy("day").mode("overwrite").text(str(tmp_path / "sales"))

    factory = cache(lambda: session(**{MODE: "dynamic"}))
    for day in (1, 2):
        declare(broker, factory)(partial(write, day))
    assert sorted(each.name for each in tmp_path.glob("sales/day=*")) == ["day=1", "day=2"]


def test_cached_factory_does_not_undo_the_setting_of_a_shared_call(broker):
    factory = cache(lambda: session(**{ZONE: "Japan"}))
    first, second = (declare(broker, factory, "shared") for _ in range(2))
    first(lambda spark: spark.conf.set(ZONE, "Poland"))
    assert second(setting(ZONE)) == first(setting(ZONE)) == "Poland"


def configured(spark, key, value):
    spark.conf.set(key, value)
    return spark


def test_ambiguous_overwrite_mode_does_not_change_the_original_session(broker, spark):
    declare(broker, lambda: configured(session(), MODE, "dynamic"), "isolated")(setting(MODE))
    assert declare(broker, session)(setting(MODE)) == "dynamic"
    assert spark.conf.get(MODE).lower() == "static"


def test_independent_sessions_are_not_ambiguous(broker, spark, caplog):
    dynamic = declare(broker, lambda: configured(spark.newSession(), MODE, "dynamic"))
    runs = [dynamic, declare(broker, spark.newSession), declare(broker, session)]
    assert [run(setting(MODE)).lower() for run in runs] == ["dynamic", "static", "static"]
    assert caplog.messages == []


def test_warning_names_the_setting_and_the_remedy_but_not_the_value(broker, caplog):
    declare(broker, lambda: configured(session(), "spark.token", "hunter2"))(setting(ZONE))
    declare(broker, session, "isolated")(setting(ZONE))
    (warning,) = caplog.messages
    assert "'spark.token'" in warning
    assert "spark=" in warning
    assert "hunter2" not in warning


@pytest.mark.parametrize("is_wrapped", [False, True])
def test_helper_does_not_get_static_overwrite_from_its_caller(broker, spark, caplog, is_wrapped):
    spark.conf.set(MODE, "dynamic")
    helper = cache(session)
    caller = declare(broker, lambda: session(**{MODE: "static", ZONE: "Japan"}) and helper())
    other = declare(broker, partial(helper) if is_wrapped else helper)
    assert [caller(setting(MODE)), other(setting(MODE))] == ["static", "dynamic"]
    assert {record.args[0] for record in caplog.records} == {MODE, ZONE}


def test_cache_that_a_handler_has_filled_keeps_dynamic_overwrite(broker, caplog):
    helper = cache(lambda: session(**{MODE: "dynamic"}))
    first, second = declare(broker, session, "shared"), declare(broker, helper, "isolated")
    first(lambda _: helper().version)
    assert second(setting(MODE)) == "dynamic"
    assert MODE in caplog.text


@pytest.mark.parametrize("order", [1, -1])
def test_factory_that_unsets_the_applications_value_affects_no_other(broker, spark, order):
    def unsetting():
        made = session()
        made.conf.unset(MODE)
        return made

    spark.conf.set(MODE, "dynamic")
    runs = [(declare(broker, unsetting), "static"), (declare(broker, session), "dynamic")]
    for run, expected in runs[::order] * 2:
        assert run(setting(MODE)).lower() == expected


def test_factory_that_has_failed_keeps_dynamic_overwrite(broker):
    configure, errors = cache(lambda: session(**{MODE: "dynamic"})), [ConnectionError()]

    def factory():
        configure()
        if errors:
            raise errors.pop()
        return session()

    assert declare(broker, factory, "isolated")(setting(MODE)) == "dynamic"


@pytest.mark.parametrize(("first", "last"), [("dynamic", "static"), ("static", "dynamic")])
def test_factory_that_has_failed_keeps_its_last_overwrite_mode(broker, first, last):
    errors = [ConnectionError()]

    def factory():
        if errors:
            configured(configured(session(), MODE, first), MODE, last)
            raise errors.pop()
        return session()

    assert declare(broker, factory, "isolated")(setting(MODE)).lower() == last


def test_factory_that_calls_a_cached_one_but_returns_another_session_is_reported(broker, caplog):
    helper = cache(lambda: session(**{MODE: "dynamic"}))
    factories = [helper, lambda: session(**{ZONE: "Poland"}), partial(helper)]
    for run in [declare(broker, factory) for factory in factories]:
        run(setting(MODE))
    assert caplog.messages == []
    declare(broker, lambda: helper() and session(**{ZONE: "Japan"}))(setting(MODE))
    assert [record.args[0] for record in caplog.records] == [MODE]


def test_helper_recognizes_the_session_that_it_has_prepared(broker, spark):
    prepared = set()

    def helper():
        prepared.add(made := session())
        return made

    for run in [declare(broker, partial(helper)) for _ in range(2)]:
        assert run(lambda own: own in prepared)
    assert prepared == {spark}
    assert list(prepared) == [ANY]
    assert prepared.pop().newSession() != spark


def test_only_factory_receives_the_original_object(broker, spark):
    factory = cache(session)
    runs = [declare(broker, factory) for _ in range(2)]
    assert all(run(lambda own: own is factory() is spark) for run in runs)


@pytest.mark.parametrize(
    ("statement", "key"),
    [
        ("/* zone */ set `a.b`=1", "a.b"),
        ("RESET a.b;", "a.b"),
        ("SET CATALOG lake", "current database"),
        ("SET catalog.name = lake", "catalog.name"),
        ("SET a.b", None),
        ("SET VAR n = 1", None),
        ("-- USE shop\nUPDATE users SET n = 1", None),
    ],
)
def test_setting_that_a_statement_names(statement, key):
    from embedq.spark.consumers.state import named_setting

    assert named_setting(statement) == key


@pytest.fixture
def remove_method(spark, monkeypatch):
    """Make the JVM report that a method does not exist."""
    client = spark.sparkContext._gateway._gateway_client

    def remove(name):
        def send(command, **options):
            renamed = command.replace(f"\n{name}\n", f"\n{name}Missing\n")
            return type(client).send_command(client, renamed, **options)

        monkeypatch.setitem(vars(client), "send_command", send)

    with first_factories(spark):
        yield remove
        monkeypatch.undo()


@pytest.mark.parametrize(
    ("method", "is_global"),
    [("cloneSession", False), ("addJobTag", False), ("cloneSession", True), ("getAll", True)],
)
def test_missing_jvm_method_stops_the_consumer(spark, path, remove_method, method, is_global):
    broker, factory = Broker(path), (lambda: spark) if is_global else session
    queue = broker.queue("loads")
    queue.consumer(spark=factory, spark_session="isolated")(lambda body: None)
    queue.put(1)
    remove_method(method)
    with pytest.raises(SparkFailed, match=method):
        broker.run()
    with Broker(path) as reader:
        assert reader.queue("loads").get(0).attempt == 1


def test_sandbox_raises_for_a_missing_jvm_method_only_if_it_is_needed(remove_method):
    remove_method("cloneSession")
    with Sandbox():
        broker, factory = Broker("q.db"), cache(lambda: session(**{ZONE: "Japan"}))
        for _ in range(2):
            assert declare(broker, factory, "shared")(setting(ZONE)) == "Japan"
        with pytest.raises(SparkFailed, match="cloneSession"):
            declare(broker, factory, "isolated")(setting(ZONE))
