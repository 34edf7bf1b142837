"""An application that uses every kind of service and pool."""

import sqlite3
from contextlib import closing

from embedq import Broker


def in_process(body):
    """Do nothing."""


class CountingService:
    def __init__(self):
        self.calls = []

    def start(self):
        self.calls.append("start")

    def stop(self):
        self.calls.append("stop")


class App:
    def __init__(self, folder, role, *, processes=False):
        self.folder = folder
        self.broker = broker = Broker(folder / "q.db", role=role, durability="normal")
        self.services, self.hooks, self.handled = [], [], []
        self.listeners, self.additions = [], 0
        (folder / "inbox").mkdir(exist_ok=True)
        broker.on_worker_start(lambda: self.hooks.append("start"))
        broker.on_worker_stop(lambda: self.hooks.append("stop"))
        self.add_everything()
        if processes:
            broker.queue("processes").consumer(in_process, pool="process")

    def connect(self):
        return sqlite3.connect(self.folder / "app.db", timeout=60)

    def add_everything(self):
        """Declare one more of each service and of each pool in this process."""
        self.additions += 1
        broker, suffix = self.broker, self.additions

        def handle(body):
            self.handled.append(body)

        async def ahandle(body):
            self.handled.append(body)

        def work(customer: str) -> str:
            return customer

        broker.queue(f"threads{suffix}").consumer(handle, timeout="1m")
        broker.queue(f"tasks{suffix}").consumer(ahandle)
        broker.queue(f"batches{suffix}").consumer(handle, batch=5, linger=0)
        self.job = broker.job(work, name=f"work{suffix}", concurrency_per_key=1, limit_key=str)
        broker.schedule(every="1h", args=["x"])(self.job)
        broker.queue(f"files{suffix}").watch_folder(self.folder / "inbox")
        self.outbox = broker.outbox(self.connect, name=f"outbox{suffix}")
        self.outbox.create_table()
        self.services.append(CountingService())
        broker.add_service(self.services[-1])
        self.listeners.append(broker.listen(f"sspq://127.0.0.1:0?queue=net{suffix}"))

    def check_that_it_works(self):
        """Use the pools and the relay of a running broker."""
        for name in ("threads1", "tasks1", "batches1"):
            self.broker.queue(name).put("x")
        with closing(self.connect()) as connection, connection:
            relayed = self.job.using(transaction=connection).enqueue("relayed")
        assert relayed.result(60) == "relayed"
        self.broker.join(60)
