"""A run starts from the application's session as it is at that moment."""

import pytest

from embedq import Broker
from tests.spark.application_state import CHECKS
from tests.spark.handlers import first_factories


@pytest.mark.parametrize("check", CHECKS, ids=lambda check: check.__name__)
def test_run_follows_the_application(spark, path, tmp_path, check):
    with first_factories(spark), Broker(path, durability="normal") as broker:
        check(broker, spark, tmp_path)


def test_run_follows_the_application_on_connect(run_module, connect_url):
    run_module("application_state", connect_url)
