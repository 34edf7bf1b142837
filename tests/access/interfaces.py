"""The same questions for the Python API, the commands, the dashboard and the metrics.

Each class has one method for every question that its interface can answer.
"""

import re

from prometheus_client import CollectorRegistry

from embedq.metrics import Collector
from tests.access.backlog import QUEUE
from tests.cli.conftest import Command
from tests.web.harness import Client, text_of


class Api:
    def __init__(self, broker):
        self.broker = broker

    def leased(self):
        return self.broker.stats().queue(QUEUE).groups[0].leased

    def waiting(self):
        return self.broker.queue(QUEUE).group().stats().waiting

    def backlog(self):
        return self.broker.queue(QUEUE).stats().length

    def messages(self):
        return [each.id for each in self.broker.queue(QUEUE).peek(100)]

    def running_on_workers(self):
        return [job.id for worker in self.broker.workers() for job in worker.jobs]

    def jobs(self, state):
        return [each.id for each in self.broker.jobs.list(state=state, limit=100)][::-1]

    def count(self, state):
        return self.broker.jobs.counts()[state]

    def states(self):
        return [each.state for each in self.broker.jobs.list(limit=100)][::-1]

    def state(self, id):
        return self.broker.get_job(id).status().state


class Commands:
    def __init__(self, location):
        self.run = Command(location)

    def leased(self):
        return self.run.json("stats")["queues"][0]["groups"][0]["leased"]

    def waiting(self):
        return self.run.json("stats")["queues"][0]["groups"][0]["waiting"]

    def backlog(self):
        return self.run.json("queues")["queues"][0]["length"]

    def _peek(self):
        return self.run.json("peek", QUEUE, "--count", "100")["messages"]

    def messages(self):
        return [each["id"] for each in self._peek()]

    def running_messages(self):
        return [each["id"] for each in self._peek() if each["attempts"]]

    def running_on_workers(self):
        return [job["id"] for each in self.run.json("workers")["workers"] for job in each["jobs"]]

    def _list(self, *options):
        return self.run.json("jobs", "list", "--limit", "100", *options)["jobs"][::-1]

    def jobs(self, state):
        return [each["id"] for each in self._list("--state", state)]

    def count(self, state):
        return self.run.json("jobs", "count")[state]

    def states(self):
        return [each["state"] for each in self._list()]

    def state(self, id):
        return self.run.json("jobs", "show", id)["state"]


class Pages:
    def __init__(self, dashboard):
        self.client = Client(dashboard)

    def _cell(self, label):
        return int(re.search(rf'data-label="{label}">(\d+)', self.client.page("/"))[1])

    def leased(self):
        return self._cell("Running")

    def backlog(self):
        return self._cell("Backlog")

    def waiting(self):
        metrics = self.client.page("/metrics")
        return int(float(re.search(r"(?m)^embedq_waiting_messages\S+ (.*)", metrics)[1]))

    def _rows(self, url):
        """Return the id and the state of each row of all pages."""
        page = self.client.page(url)
        rows = re.findall(r'(?s)<tr data-id="(\w{32})".*?class="badge[^>]*>(\w+)', page)
        following = re.search(r'rel="next" href="(.*?)"', page)
        return rows + (self._rows(following[1].replace("&amp;", "&")) if following else [])

    def messages(self):
        return [id for id, _ in self._rows(f"/queue?name={QUEUE}")]

    def running_messages(self):
        return [id for id, state in self._rows(f"/queue?name={QUEUE}") if state == "Running"]

    def running_tab(self):
        return [id for id, _ in self._rows(f"/queue?name={QUEUE}&tab=running")]

    def jobs(self, state):
        return [id for id, _ in self._rows(f"/jobs?state={state}")][::-1]

    def count(self, state):
        text = text_of(self.client.page("/jobs?state=failed"))
        return int(re.search(rf"{state.capitalize()} (\d+)", text)[1])

    def states(self):
        return [state.lower() for _, state in self._rows("/jobs")][::-1]

    def state(self, id):
        page = self.client.page("/job", id=id)
        return re.search(r'(?s)<h1.*?class="badge[^>]*>(\w+)', page)[1].lower()


class Metrics:
    def __init__(self, broker):
        self.registry = CollectorRegistry()
        self.registry.register(Collector(broker))

    def value(self, name, **labels):
        return self.registry.get_sample_value(f"embedq_{name}", labels)

    def leased(self):
        return self.value("leased_messages", queue=QUEUE, group="default")

    def waiting(self):
        return self.value("waiting_messages", queue=QUEUE, group="default")

    def backlog(self):
        return self.value("backlog_messages", queue=QUEUE)
