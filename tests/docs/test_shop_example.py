"""The application in examples/shop, under gunicorn."""

import json
import os
import re
import shutil
import signal
import sqlite3
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from tempfile import TemporaryDirectory

import httpx
import pytest

from embedq import Broker
from embedq.storage.disk.lockfile import owner_of
from tests.app.web_server import environment, run_server, session_pids
from tests.checkout import ROOT
from tests.polling import wait_until
from tests.processes import TIMEOUT_S, run
from tests.web.browser import new_page

pytestmark = [pytest.mark.slow, pytest.mark.reliability]

PASSWORD = "staff-password"
JOBS = ["tasks.fulfil", "tasks.print_label", "tasks.render_invoice", "tasks.send_confirmation"]
OUTAGE = "ConnectionError: the mail server is unavailable"
#: The code of the shop does not change, so its processes can cache their bytecode.
BYTECODE_CACHE = {"PYTHONDONTWRITEBYTECODE": ""}
#: For a check that lists jobs or processes, or opens a database.
poll = partial(wait_until, interval=0.1)


class Shop:
    """A copy of the example, used through HTTP, its databases and the command line."""

    def __init__(self, folder):
        self.folder = folder
        self.data = folder / "var"
        self.url = ""
        self.accepted = []
        self.broker = None
        self.variables = {"EMBEDQ_PATH": str(self.data / "queue.db")}

    def python(self, *arguments):
        command = [sys.executable, "-m", *arguments]
        env = environment(self.folder) | BYTECODE_CACHE | self.variables
        done = run(command, capture_output=True, cwd=self.folder, env=env, text=True)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def cli(self, *arguments):
        return json.loads(self.python("embedq", *arguments, "--json"))

    @contextmanager
    def serving(self):
        """Run gunicorn, and kill all of its processes with SIGKILL at the end of the block."""
        command = ["gunicorn", "--bind", "127.0.0.1:PORT"]
        with run_server(self.folder, command, **BYTECODE_CACHE, **self.variables) as (
            master,
            port,
        ):
            self.url = f"http://127.0.0.1:{port}"
            self.broker = Broker(self.variables["EMBEDQ_PATH"], role="client")  # connects on use
            try:
                yield master
            finally:
                self.broker.stop()
        poll(lambda: not session_pids(master.pid))

    def host(self):
        owner = owner_of(self.data / "queue.db")
        return owner.pid if owner is not None and owner.alive else None

    def order(self, product="Mug", quantity=1):
        """Return the number of a new order, or None if it is out of stock."""
        form = {"email": "ann@example.org", "product": product, "quantity": quantity}
        response = httpx.post(f"{self.url}/orders", data=form, timeout=TIMEOUT_S, trust_env=False)
        if response.status_code == 409:
            return None
        assert response.status_code == 303, response.text
        number = int(response.headers["location"].rpartition("/")[2])
        self.accepted.append(number)
        return number

    def signal_while_ordering(self, pid, number):
        """Send a signal while requests and the jobs of earlier orders are in progress."""

        def order():
            with suppress(httpx.TransportError):  # the order may still have been committed
                self.order()

        self.order()
        with ThreadPoolExecutor(2) as customers:
            requests = [customers.submit(order) for _ in range(4)]
            requests[0].result()
            os.kill(pid, number)
        for request in requests:
            request.result()

    def query(self, sql):
        with closing(sqlite3.connect(self.data / "shop.db", timeout=TIMEOUT_S)) as db:
            return db.execute(sql).fetchall()

    def wait_for_states(self, **expected):
        """Wait until the outbox is empty and the unsuccessful jobs have these counts."""

        def reached():
            if self.query("SELECT 1 FROM embedq_outbox"):
                return False
            states = [job.state for job in self.jobs() if job.state != "succeeded"]
            return {state: states.count(state) for state in states} == expected

        poll(reached)

    def jobs(self, **filters):
        return self.broker.jobs.list(limit=1000, **filters)


@pytest.fixture
def install(tmp_path, monkeypatch):
    """A function that copies the example into a new folder."""
    monkeypatch.delenv("SHOP_DATA", raising=False)
    monkeypatch.delenv("SHOP_DATABASE_URL", raising=False)
    monkeypatch.setenv("SHOP_SECRET_KEY", "secret-key")
    monkeypatch.setenv("SHOP_STAFF_PASSWORD", PASSWORD)

    def copy(name):
        folder = tmp_path / name
        shutil.copytree(ROOT / "examples" / "shop", folder, ignore=shutil.ignore_patterns("var"))
        # A test that runs at 03:00 must not see a tick of the schedule.
        tasks = folder / "tasks.py"
        tasks.write_text(tasks.read_text("utf-8").replace('"0 3 * * *"', 'every="300d"'))
        return Shop(folder)

    return copy


@pytest.fixture
def shop(install):
    shop = install("shop")
    shop.python("flask", "init-db")
    return shop


def test_shop_moves_to_two_machines(install, postgres, monkeypatch):
    """Follow docs/postgresql.md. Processes with different runtime directories connect by TCP."""
    url = postgres.create_database()
    monkeypatch.setenv("SHOP_DATABASE_URL", url.replace("postgresql:", "postgresql+psycopg:"))
    first, second = install("first"), install("second")
    first.python("flask", "init-db")
    with first.serving():
        first.order("Grinder")
        (waiting,) = poll(lambda: first.jobs(state="suspended"))
    first.python("embedq", "copy", "var/queue.db", url)

    with ExitStack() as stack, ExitStack() as first_machine:
        for shop, machine in [(first, first_machine), (second, stack)]:
            runtime = stack.enter_context(TemporaryDirectory(dir="/tmp"))
            shop.variables = {"EMBEDQ_PATH": url, "XDG_RUNTIME_DIR": runtime}
            machine.enter_context(shop.serving())
            shop.order()
        first_machine.close()  # kills the host
        second.order()
        second.cli("jobs", "signal", waiting.id, "approved", "true")

        def shipped():
            jobs = second.jobs(name="tasks.fulfil", state="succeeded")
            return sorted(job.kwargs["order"] for job in jobs)

        poll(lambda: shipped() == [1, 2, 3, 4])
        assert second.broker.get_job(waiting.id).result(TIMEOUT_S) == "shipped"


@pytest.mark.system
def test_orders_survive_a_reload_and_kills_and_an_operator_finds_their_jobs(shop):
    with shop.serving() as master:
        reviewed = shop.order("Grinder")  # stays suspended through the reload and the kills
        assert shop.order("Grinder", 5) is None  # rolled back after its jobs were enqueued

        old_workers = wait_until(lambda: both_workers(shop))
        shop.signal_while_ordering(master.pid, signal.SIGHUP)
        poll(lambda: old_workers.isdisjoint(session_pids(master.pid)))

        killed = wait_until(shop.host)
        shop.signal_while_ordering(killed, signal.SIGKILL)
        wait_until(lambda: shop.host() not in (None, killed))
        shop.order()
        poll(lambda: shop.query("SELECT 1 FROM orders WHERE status = 'shipped'"))
        shop.order()

    with shop.serving(), new_page(f"{shop.url}/queues/") as page:
        shop.order()  # a killed host loses its last seconds of statistics
        shop.wait_for_states(suspended=1)
        sign_in(page)
        approve(page, reviewed)
        shop.wait_for_states()
        check_each_order_was_processed_once(shop)

        (shop.data / "mail-outage").touch()
        unconfirmed = [shop.order() for _ in range(3)]
        shop.broker.jobs.run_schedule("nightly-report")
        shop.wait_for_states(retrying=3, failed=1)
        (shop.data / "mail-outage").unlink()

        find_the_jobs_of_an_order(shop, page, reviewed)
        find_the_slowest_job(shop, page)
        read_the_note_and_the_log(shop)
        failed = find_the_failures(shop, page)
        retry_now(shop, page, unconfirmed)
        assert find_the_failures(shop, page) == failed
        check_each_order_was_processed_once(shop)


def both_workers(shop):
    """Return the pids of gunicorn's workers, or None until both exist."""
    log = (shop.folder / "log.txt").read_text("utf-8")
    pids = set(map(int, re.findall(r"Booting worker with pid: (\d+)\n", log)))
    return pids if len(pids) >= 2 else None


def check_each_order_was_processed_once(shop):
    orders = shop.query("SELECT number, status, job_id FROM orders ORDER BY number")
    numbers = [number for number, _, _ in orders]
    assert len(set(shop.accepted)) == len(shop.accepted)
    assert set(shop.accepted) <= set(numbers)
    calls = sorted((job.kwargs["order"], job.name) for job in shop.jobs() if job.kwargs)
    assert calls == [(number, name) for number in numbers for name in JOBS]
    for number, status, job_id in orders:
        assert status == shop.broker.get_job(job_id).result(TIMEOUT_S) == "shipped"
        assert f"Invoice {number} " in (shop.data / f"invoices/{number}.txt").read_text("utf-8")
        assert (shop.data / f"mail/order-{number}.txt").exists()
    stock = dict(shop.query("SELECT name, stock FROM products"))
    assert (stock["Grinder"], stock["Mug"]) == (4, 1000 - (len(orders) - 1))


def listed(page):
    """Return the ids, or the names of the jobs, in the page's table."""
    page.wait_for_load_state()
    return page.locator("tbody tr").evaluate_all("rows => rows.map(row => row.dataset.id)")


def follow(page, role, name):
    with page.expect_navigation():
        page.get_by_role(role, name=name).click()


def confirm(page, action, notice):
    page.get_by_role("button", name=action).click()
    page.get_by_role("dialog").get_by_role("button").click()
    page.get_by_text(notice).wait_for()


def sign_in(page):
    page.goto("jobs")
    assert page.url.endswith("/login")
    page.get_by_label("Password").fill("wrong")
    follow(page, "button", "Sign in")
    page.goto("jobs")
    page.get_by_label("Password").fill(PASSWORD)
    follow(page, "button", "Sign in")
    assert page.url.endswith("/queues/")


def approve(page, number):
    page.goto(f"/orders/{number}")
    follow(page, "link", "Show its job")
    follow(page, "link", "Send signal")
    page.get_by_label("Value").fill("true")
    follow(page, "button", "Send signal")


def find_the_jobs_of_an_order(shop, page, number):
    jobs = shop.cli("jobs", "list", "--search", f"order={number}")["jobs"]
    assert sorted((job["kwargs"]["order"], job["name"]) for job in jobs) == [
        (number, name) for name in JOBS
    ]
    page.goto("")
    page.locator("#search").fill(f"order={number}")
    with page.expect_navigation():
        page.keyboard.press("Enter")
    assert listed(page) == [job["id"] for job in jobs]
    follow(page, "link", "tasks.fulfil")
    assert "2 of 2 succeeded" in page.inner_text("main")


def find_the_slowest_job(shop, page):
    """Which job is the slowest depends on the load, so only the order of the rows is checked."""
    jobs = shop.cli("jobs", "stats")["jobs"]
    timed = [job for job in jobs if job["p95_s"] is not None]
    (report,) = [job for job in jobs if job["p95_s"] is None]
    assert sorted(job["name"] for job in timed) == sorted([*JOBS, "tasks.notify_staff"])
    assert timed == sorted(timed, key=lambda job: -job["p95_s"])
    assert (report["name"], report["failures"]) == ("tasks.send_sales_report", 1)
    page.goto("jobs")
    follow(page, "link", "Statistics")
    assert listed(page) == [job["name"] for job in jobs]


def read_the_note_and_the_log(shop):
    (report,) = shop.cli("jobs", "list", "--state", "failed")["jobs"]
    note = shop.data / f"failures/{report['id']}.txt"
    assert note.read_text("utf-8").startswith("tasks.send_sales_report {} failed: ")
    logs = shop.broker.jobs.get(report["id"]).logs()
    assert [record.message for record in logs] == ["sending sales-report"]


def find_the_failures(shop, page):
    """Return the calls that the outage failed. The kills may have interrupted other jobs."""
    jobs = shop.cli("jobs", "list", "--errors", "--since", "12h", "--search", "ConnectionError")[
        "jobs"
    ]
    names = sorted(job["name"] for job in jobs)
    assert names == ["tasks.send_confirmation"] * 3 + ["tasks.send_sales_report"]
    page.goto("jobs")
    page.get_by_label("Search jobs").fill("ConnectionError")
    page.get_by_label("Period").select_option("12h")
    follow(page, "button", "Search")
    follow(page, "link", "Had errors 4")
    assert listed(page) == [job["id"] for job in jobs]
    assert page.inner_text("tbody").count(OUTAGE) == 4
    return sorted((job["name"], job["kwargs"].get("order")) for job in jobs)


def retry_now(shop, page, unconfirmed):
    shop.cli("jobs", "run-now", "--state", "retrying", "--search", f"order={unconfirmed[0]}")
    shop.wait_for_states(retrying=2, failed=1)
    page.goto("jobs")
    follow(page, "link", "Retrying 2")
    page.get_by_label("Select page").check()
    confirm(page, "Run now", "2 jobs due now")
    shop.wait_for_states(failed=1)

    page.goto("schedules")
    assert "Failing" in page.inner_text("tbody")
    page.goto("jobs?state=failed")
    page.get_by_label("Select page").check()
    confirm(page, "Redrive", "1 job redriven")
    shop.wait_for_states()
    [(revenue,)] = shop.query("SELECT sum(total) FROM orders")
    assert f"{revenue} EUR" in (shop.data / "mail/sales-report.txt").read_text("utf-8")
    page.goto("schedules")
    assert "Succeeded" in page.inner_text("tbody")
