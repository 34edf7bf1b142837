"""Compare the settings of jobs with those that their factories give a plain script.

As a program, it checks a sample on the Connect server or with the JSON settings in its argument.
"""

import json
import logging
import socketserver
import sys
from contextlib import contextmanager
from functools import cache, partial
from itertools import permutations
from unittest.mock import patch

from embedq import Broker
from embedq.spark import session
from embedq.testing import Sandbox
from tests.spark.handlers import MODE, ZONE, declare, first_factories

DATABASE = "current database"
OPTIONS = {MODE: "dynamic", ZONE: "Japan"}
MODES = {
    "isolated first": ["isolated", "shared", "isolated"],
    "shared": ["shared"] * 3,
    "isolated": ["isolated"] * 3,
    "isolated second": ["shared", "isolated", "shared"],
}
#: In these exact programs, the statements could also have run after the cached helper.
WITH_WARNING = {"wrappers of a cache with statements", "extended cache"}


def create_database(spark):
    spark.sql("CREATE DATABASE IF NOT EXISTS styles")


def by_methods(spark):
    for key, value in OPTIONS.items():
        spark.conf.set(key, value)
    create_database(spark)
    spark.catalog.setCurrentDatabase("styles")
    return spark


def by_statements(spark):
    spark.sql(f"-- keep the other days\nset {MODE} = dynamic")
    spark.sql(sqlQuery="SET TIME ZONE 'Japan'")
    create_database(spark)
    spark.sql("USE styles")
    return spark


def for_rebuild(spark):
    spark.conf.set(MODE, "static")
    spark.conf.set(ZONE, "Poland")
    return spark


def exact_programs(start):
    """Return lists of factories by name. A list can be used only once, because of its caches."""
    options = partial(start, **OPTIONS)
    cached, plain = cache(options), cache(start)
    statements = cache(lambda: by_statements(start()))
    configure = cache(lambda: by_methods(start()))
    return {
        "one cached factory": [cached, cached],
        "one factory that configures once": [lambda: configure() and start()] * 2,
        "wrappers of a cache": [partial(cached), partial(cached)],
        "wrappers of a cache with statements": [partial(statements), partial(statements)],
        "extended plain cache": [plain, lambda: by_methods(plain())],
        "extended cache": [statements, lambda: for_rebuild(statements())],
        "cache extended by a builder": [plain, lambda: [plain(), options()][0]],
        "different options": [options, start],
        "wrappers beside another factory": [partial(cached), partial(cached), start],
    }


def global_programs(start):
    spark = start()
    return {
        "methods": [partial(by_methods, spark), partial(by_methods, spark)],
        "statements": [partial(by_statements, spark), partial(by_statements, spark)],
        "one cached factory": [cache(partial(by_methods, spark))] * 2,
        "beside a cache": [lambda: spark, cache(partial(start, **OPTIONS))],
    }


def ambiguous_programs(start):
    cached, spark = cache(partial(start, **OPTIONS)), start()
    configure = cache(lambda: by_methods(start()))
    configure_global = cache(partial(by_statements, spark))

    def once():
        return configure() and start()

    def initialized():
        return cached() and start()

    def unset():
        cached().conf.unset(MODE)
        return cached()

    def static():
        return start(**{MODE: "static"})

    return {
        "wrappers of a builder that runs once": [partial(initialized), partial(initialized)],
        "caller unsets an option": [cached, unset],
        "caller has a later builder": [partial(configure), lambda: configure() and static()],
        "wrappers of a helper that configures once": [partial(once), partial(once)],
        "extended helper that configures once": [once, lambda: for_rebuild(once())],
        "wrappers of a configured global": [partial(configure_global), partial(configure_global)],
        "extended wrapper of a cache": [partial(cached), lambda: for_rebuild(cached())],
        "methods beside a plain factory": [start, lambda: by_methods(start())],
    }


def read(spark):
    settings = {key: spark.conf.get(key).lower() for key in OPTIONS}
    return settings | {DATABASE: spark.catalog.currentDatabase()}


def run_jobs(factories, modes):
    """Run a job for each factory twice, and return the settings and ambiguous keys of each."""
    with Sandbox(), patch.object(logging.getLogger("embedq.spark"), "warning") as warning:
        broker = Broker("styles.db")
        jobs = [declare(broker, *each) for each in zip(factories, modes, strict=False)]
        found = [run(read) for run in jobs]
        assert [run(read) for run in jobs] == found, (factories, found)
    warned = [call.args[1:3] for call in warning.call_args_list if "ambiguous" in call.args[0]]
    return [
        (settings, {key for key, handler in warned if handler == f"job 'job{index}'"})
        for index, settings in enumerate(found)
    ]


def check(programs, modes, fresh, start=session, *, names=None, is_exact=True):
    """Run programs in every order. The context manager `fresh` undoes the effects of one."""
    for name in names or programs(start):
        sample, scripts = programs(start)[name], []
        for index in range(len(sample)):
            with fresh():
                scripts.append(read(programs(start)[name][index]()))
        for order in sorted(set(permutations(map(sample.index, sample)))):
            with fresh():
                factories = programs(start)[name]
                results = run_jobs([factories[index] for index in order], modes)
            for index, (found, warned) in zip(order, results, strict=True):
                context = (name, order, index, found, warned)
                wrong = {key for key, _ in scripts[index].items() - found.items()}
                assert wrong <= (set() if is_exact else warned), context
                assert (scripts[index][MODE], found[MODE]) != ("dynamic", "static"), context
                if is_exact and name not in WITH_WARNING:
                    assert not warned, context


def check_connect(url):
    from tests.spark import view_checks

    spark, modes = session(master=url), MODES["isolated first"]
    fresh = partial(first_factories, spark)
    try:
        names = ["one cached factory", "wrappers of a cache", "extended cache"]
        check(exact_programs, modes, fresh, names=names)
        check(global_programs, modes, fresh, names=["methods", "statements"])
        check(exact_programs, MODES["shared"], fresh, names=names[1:2], is_exact=False)
        for factory in (session, lambda: spark):
            with fresh():
                view_checks.check_views(spark, factory)
        with fresh():
            view_checks.check_unchanged_views(spark)
        with fresh():
            view_checks.check_view_that_a_shared_call_replaces(spark)
    finally:
        spark.sql("DROP DATABASE IF EXISTS styles")
        spark.stop()
    run = declare(Broker("styles.db"), cache(partial(session, master=url, **OPTIONS)), "isolated")
    for rows in (3, 7):  # as with a fixture that starts a session for each test
        with session(master=url) as spark, Sandbox():
            spark.range(rows).createTempView("orders")
            assert run(lambda own: own.table("orders").count()) == rows
            assert run(read)[MODE] == "dynamic"
    with Sandbox():
        assert run(read)[MODE] == "dynamic"


def check_started_sessions(settings):
    from pyspark.sql import SparkSession

    start = partial(session, master="local[1]", **settings)

    @contextmanager
    def fresh():
        start().stop()
        yield

    # Otherwise `stop()` waits half a second for the accumulator server.
    with patch.object(socketserver.BaseServer.serve_forever, "__defaults__", (0.01,)):
        check(exact_programs, MODES["isolated second"], fresh, start)
        with fresh():
            factories = [partial(start, **OPTIONS), SparkSession.getActiveSession]
            (first, _), second = run_jobs(factories, MODES["shared"])
        assert second[0] == first
        assert second[1] >= {MODE, ZONE}
        configure = cache(partial(start, **OPTIONS))
        run = declare(Broker("styles.db"), lambda: configure() and start())
        for _ in range(2):  # the helper does not configure the second session
            with fresh(), Sandbox():
                assert run(read)[MODE] == "dynamic"


if __name__ == "__main__":
    if sys.argv[1].startswith("sc://"):
        check_connect(sys.argv[1])
    else:
        check_started_sessions(json.loads(sys.argv[1]))
