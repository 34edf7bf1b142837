"""Scrapes that select metrics by name, as with `?name[]=`."""

import re
from pathlib import Path

from prometheus_client import CollectorRegistry

import embedq.metrics
from embedq import Broker
from embedq.metrics import Collector


def test_each_sample_can_be_selected_for_all_collectors(broker):
    registry = CollectorRegistry()
    with Broker(":memory:") as other:
        registry.register(Collector({"shop": broker}, prefix="app"))
        registry.register(Collector({"mail": other}, prefix="app"))
        for each in (broker, other):
            each.job(name="mail")(lambda: None).enqueue().result(60)
        names = {sample.name for family in registry.collect() for sample in family.samples}
        assert {"app_backlog_messages", "app_outcomes_total", "app_run_seconds_bucket"} <= names
        for name in names:
            (family,) = registry.restricted_registry([name]).collect()
            found = {(sample.name, sample.labels["broker"]) for sample in family.samples}
            assert found == {(name, "shop"), (name, "mail")}


def test_every_name_in_the_source_is_described(broker):
    source = Path(embedq.metrics.__file__).read_text()
    described = {family.name for family in Collector(broker).describe()}
    assert set(re.findall(r'"(embedq_\w+)"', source)) <= described
