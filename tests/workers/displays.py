"""What the commands, the metrics and the dashboard display about workers."""

import re

import embedq.web
from tests.cli.conftest import Command
from tests.web.harness import TOKEN, Client, text_of


def displays(broker, location):
    """Return the output of `workers` and `doctor`, and the text of the workers page."""
    run, page = Command(location), Client(embedq.web.app(broker, token=TOKEN)).page("/workers")
    return [run.ok("workers"), run.ok("doctor", "--skip-check"), text_of(page)]


def summary(broker, queue, metric):
    """Return a metric of a queue, and the statuses of its workers on the overview page."""
    client = Client(embedq.web.app(broker, token=TOKEN))
    (value,) = re.findall(rf'embedq_{metric}{{.*queue="{queue}".*}} (.*)', client.page("/metrics"))
    return float(value), re.findall(
        "Stuck|Cannot start|Worker not responding", text_of(client.page("/"))
    )
