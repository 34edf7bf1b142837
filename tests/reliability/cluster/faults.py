"""Run an application on four machines, inject faults one at a time, and check the guarantees.

`run_faults` starts this module as a program in new namespaces, where it prints a `Report`.
"""

import json
import os
import random
import signal
import sys
import time
from collections import Counter
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

from tests.polling import wait_until
from tests.processes import PYTHONPATH, TIMEOUT_S, run
from tests.reliability.cluster import checker, repeats
from tests.reliability.cluster.database import PASSWORD, Database
from tests.reliability.cluster.network import Machine, create_bridge
from tests.reliability.cluster.repeats import Interruption
from tests.spark.machines import ISOLATED

APPLICATION = Path(__file__).with_name("application.py")
#: Long enough for a host and a client to give each other up.
DISCONNECTED_S = 6.0
#: The short outage exceeds the 30 seconds for which a call waits for a host.
SHORT_OUTAGE_S, LONG_OUTAGE_S = 35.0, 120.0
#: The tables that the workload uses.
TABLES = (
    *("queue", "consumer_group", "msg", "delivery", "session", "request_log", "meta", "host"),
    *("job", "job_step", "job_progress", "job_wait", "job_child", "job_signal", "schedule"),
)
HOLD = Path("hold")
_MAX_HOLD_S = 10.0
poll = partial(wait_until, interval=0.1)


class Outcome(NamedTuple):
    fault: str
    put_pause_s: float
    job_pause_s: float
    unexplained_hosts: int
    #: The attempts that the fault has cost the quick jobs, and the documented bound for them.
    lost_attempts: int
    bound: int
    #: The load average of the last minute.
    load: float


class Report(NamedTuple):
    outcomes: list[Outcome]
    problems: list[str]
    confirmed: int
    retryable_errors: int
    steps: int
    repeated_steps: int


class Cluster:
    """Three workers, and a web process without consumers. Each of them can become the host.

    The first machine has the password in a pgpass file, and the others have it in the URL.
    Each start of the application has a new disk.
    """

    def __init__(self, seed, *, database_only):
        create_bridge()
        self.database = Database()
        self.workers = [Machine(f"app{n}", 10 + n) for n in (1, 2, 3)]
        self.web = Machine(checker.WEB, 14)
        self.machines = [*self.workers, self.web]
        #: The route of every client while there is no fault.
        self.route = "database" if database_only else "tcp"
        if database_only:
            for machine in self.machines:
                machine.isolate()
        self.journal = checker.Journal()
        self.processes = {}
        self.interruptions = []
        self.errors = []
        self._lost_attempts = Counter()
        self._counted_interruptions = 0
        #: When the measurement of the current fault's pauses has started.
        self.measured_from = 0.0
        self.random = random.Random(seed)
        self._write_pgpass()
        create = [sys.executable, "-c", "import embedq\nwith embedq.Broker(): pass"]
        assert self.machines[0].start(create, EMBEDQ_PATH=self.database.url()).wait(TIMEOUT_S) == 0
        self.query(checker.AUDIT)
        self.start_all()
        self.wait_for_work(self.machines)
        self.wait_for_routes()
        listening = [at for each in self.machines for at in each.listening_addresses()]
        assert listening == [self.host().address], listening

    def query(self, statement):
        return self.database.primary.query(statement)

    def start(self, machine, **env):
        machine.replace_disk()
        env["EMBEDQ_PATH"] = self.database.url(with_password=machine is not self.machines[0])
        if machine is self.machines[0]:
            env["PGPASSFILE"] = str(Path("pgpass").resolve())
        arguments = ["--no-consumers"] * (machine is self.web)
        self.processes[machine] = machine.start([sys.executable, APPLICATION, *arguments], **env)

    def start_all(self):
        """Start the web process first. It hands the lock over to the sidecar of a worker."""
        hosts = self.count_hosts()
        self.start(self.web)
        poll(lambda: self.count_hosts() > hosts)
        for machine in self.workers:
            self.start(machine)

    def stop(self, machine, number):
        process = self.processes.pop(machine)
        process.send_signal(number)
        self.release_jobs()
        code = process.wait(TIMEOUT_S)
        assert number == signal.SIGKILL or code == 0, f"{machine.name} exited with {code}"

    def _write_pgpass(self):
        file = Path("pgpass.new")
        file.touch(0o600)
        file.write_text(f"*:*:shop:shop:{self.database.password}\n")
        file.replace("pgpass")

    def deploy_password(self, machine, number=signal.SIGTERM):
        if machine is self.machines[0]:
            self._write_pgpass()
        else:
            self.stop(machine, number)
            self.start(machine)

    def hold_jobs(self, machines):
        """Stop jobs just before a write, so that they make it during the next fault."""
        start = time.monotonic()
        Path("gather-held").unlink(missing_ok=True)
        HOLD.touch()
        poll(lambda: self.journal.is_holding([each.name for each in machines], start))

    def release_jobs(self):
        HOLD.unlink(missing_ok=True)

    def keep_fault(self, seconds):
        """Let the jobs run while the current fault lasts for `seconds`."""
        self.release_jobs()
        time.sleep(seconds)

    @contextmanager
    def interrupting(self, machines, *, died=False):
        """Permit the jobs of `machines` to lose their leases, until they have noticed that."""
        start = time.monotonic()
        try:
            yield
            if not died:
                self.wait_for_work(machines)
        finally:  # the repetitions are also checked after a timeout
            end = time.monotonic()
            self.interruptions += [Interruption(each.name, start, end, died) for each in machines]

    @contextmanager
    def without_errors(self, fault):
        """Report even a retryable error of a producer, until all machines have worked again."""
        start = time.monotonic()
        yield
        self.wait_for_work(self.machines)
        raised = [each for each in self.journal.since(start) if each.event == "retryable"]
        self.errors += [f"error during {fault}: {each}" for each in raised]

    def host(self):
        [(name,)] = self.query("SELECT machine FROM embedq.host")
        return next(each for each in self.machines if each.name == name)

    def others(self, machine):
        return [each for each in self.machines if each is not machine]

    def count_hosts(self):
        return self.query("SELECT count(*) FROM audit.host")[0][0]

    def wait_for_work(self, machines, after_s=0.0):
        """Wait until every producer and consumer of `machines` has worked from now on."""
        self.release_jobs()
        idle = partial(self.journal.idle, [m.name for m in machines], time.monotonic() + after_s)

        def has_resumed():
            for machine, process in self.processes.items():
                assert process.poll() is None, f"{machine.name} exited with {process.returncode}"
            return not idle()

        try:
            poll(has_resumed)
        except AssertionError as error:
            raise AssertionError(f"did not resume: {idle()}: {error}") from None

    def wait_for_routes(self, through_database=()):
        """Wait until a worker is the host, and each client has put a job on the expected route."""
        start = time.monotonic()
        expected = {each.name: self.route for each in self.machines}
        expected |= {each.name: "database" for each in through_database}

        def are_expected():
            routes = self.journal.routes(start)
            return any(routes == expected | {each.name: "host"} for each in self.workers)

        try:
            poll(are_expected)
        except AssertionError:
            raise AssertionError(f"unexpected routes: {self.journal.routes(start)}") from None

    def wait_for_settlements(self):
        """Wait until every delivery that is open now has ended."""
        remaining = checker.open_deliveries(self.query)

        def have_ended():
            remaining.intersection_update(checker.open_deliveries(self.query))
            return not remaining

        with suppress(AssertionError):
            poll(have_ended)
        assert not remaining, f"jobs stay running (seq, attempt, epoch): {sorted(remaining)}"

    def inject(self, name):
        fault, target, new_hosts = FAULTS[name]
        self.hold_jobs(self.machines)
        host, hosts = self.host(), self.count_hosts()
        victim = host if target == "host" else self.others(host)[hosts % 2]
        self.measured_from = time.monotonic()
        healthy = [each.name for each in fault(self, victim)]
        self.wait_for_work(self.machines)
        self.wait_for_routes()
        pauses = self.journal.pauses(healthy, self.measured_from, time.monotonic())
        self.wait_for_settlements()
        unexplained_hosts = self.count_hosts() - hosts - new_hosts
        load = round(os.getloadavg()[0], 1)
        return Outcome(name, *pauses, unexplained_hosts, *self.check_bounds(name), load)

    def check_bounds(self, fault):
        """Check the attempts lost since the last call. Return the figures of the quick jobs."""
        lost = checker.lost_attempts(self.query) - self._lost_attempts
        self._lost_attempts += lost
        recent = self.interruptions[self._counted_interruptions :]
        self._counted_interruptions = len(self.interruptions)
        workers, bounds = (
            sum(each.machine != checker.WEB for each in recent),
            self.journal.bounds(),
        )
        self.errors += repeats.exceeded_bounds(fault, lost, bounds, workers)
        return lost["quick"], bounds["quick"] * workers

    def finish(self):
        """Stop the producers, let the consumers finish, and return the violated guarantees."""
        Path("finish").touch()
        journal = self.journal
        poll(
            lambda: sum(each.event == "finished" for each in journal.since()) == len(self.machines)
        )
        with suppress(AssertionError):  # reported below
            while backlog := journal.backlog():  # a loaded machine can need minutes for it
                poll(lambda: journal.backlog() < backlog, interval=0.5)
        self.wait_for_settlements()
        self.check_bounds("the end of the run")
        found = list(checker.problems(journal, self.query, self.interruptions))
        routes = {each.detail for each in journal.since() if each.event == "route"}
        if self.route == "database" and "tcp" in routes:
            found.append("a client used TCP, although the machines must not reach each other")
        for machine in (self.web, *self.workers):
            self.stop(machine, signal.SIGTERM)
            log = Path(f"{machine.name}.log").read_text()
            found += [f"{machine.name} logged {x!r}" for x in (PASSWORD, "Traceback") if x in log]
        return found


# Each fault also repairs the cluster, and returns the machines whose pause is measured.


def stop(cluster, victim, number):
    with cluster.interrupting([victim] * (number == signal.SIGKILL), died=True):
        cluster.stop(victim, number)
        cluster.wait_for_work(cluster.others(victim))
    cluster.start(victim)
    return cluster.others(victim)


def power_off(cluster, victim):
    """Kill all processes of a machine, which does not close their connections."""
    everything = [*cluster.others(victim), *cluster.database.machines]
    with cluster.interrupting([victim], died=True):
        victim.disconnect(everything)
        victim.signal_all(signal.SIGKILL)
        cluster.processes.pop(victim).wait(TIMEOUT_S)
    cluster.wait_for_work(cluster.others(victim), DISCONNECTED_S)
    victim.reconnect(everything)
    cluster.start(victim)
    return cluster.others(victim)


def kill_all(cluster, _):
    """Kill the processes of all machines at once, so that no host and no disk remains."""
    with cluster.interrupting(cluster.machines, died=True):
        for number in (signal.SIGSTOP, signal.SIGKILL):
            for machine in cluster.machines:
                machine.signal_all(number)
        for machine in cluster.machines:
            cluster.processes.pop(machine).wait(TIMEOUT_S)
    cluster.release_jobs()
    cluster.start_all()
    return cluster.machines


def hold_gil(cluster, victim):
    """Let a job hold the GIL for longer than a host or a client may be silent."""
    start = time.monotonic()

    def has_returned():
        entries = cluster.journal.since(start)
        return any(each.event == "held-gil" and each.detail > DISCONNECTED_S for each in entries)

    with cluster.without_errors("a job that holds the GIL"):
        cluster.release_jobs()
        Path(f"gil-{victim.name}").touch()
        poll(has_returned)
    return cluster.others(victim)


def freeze(cluster, victim):
    with cluster.interrupting([victim]):
        victim.signal_all(signal.SIGSTOP)
        cluster.wait_for_work(cluster.others(victim), DISCONNECTED_S)
        victim.signal_all(signal.SIGCONT)
    return cluster.others(victim)


def partition(cluster, victim, *, peers):
    """Disconnect a machine from PostgreSQL, and optionally from the other machines."""
    unreachable = cluster.others(victim) * peers + cluster.database.machines
    with cluster.interrupting([victim]):
        victim.disconnect(unreachable)
        cluster.wait_for_work(cluster.others(victim), DISCONNECTED_S)
        victim.reconnect(unreachable)
    return cluster.others(victim)


def change_routes(cluster, victim):
    """Disconnect a machine from the others only. Clients go through PostgreSQL, and return."""
    others = cluster.others(victim)
    clients = others if victim is cluster.host() else [victim]
    with cluster.without_errors("a change of route"):
        victim.disconnect(others)
        cluster.release_jobs()
        cluster.wait_for_routes(through_database=clients)
        cluster.wait_for_work(cluster.machines)
        victim.reconnect(others)
        cluster.wait_for_routes()
    return cluster.machines


def end_listening_sessions(cluster, victim):
    """Terminate the sessions in which the processes of a machine receive notifications."""
    with cluster.without_errors("the end of a listening session"):
        ended = cluster.query(_END_LISTENERS.format(victim.address))
        assert ended, f"{victim.name} has no listening session"
    return cluster.machines


def hand_over(cluster, victim):
    """Restart all workers, so that the web process becomes the host and then yields to one."""
    for machine in sorted(cluster.workers, key=lambda each: each is victim):
        cluster.stop(machine, signal.SIGTERM)
    start = time.monotonic()
    poll(lambda: cluster.journal.routes(start).get(checker.WEB) == "host")
    with cluster.without_errors("a handover"):
        start = time.monotonic()
        for machine in cluster.workers:
            cluster.start(machine)
        poll(lambda: len(cluster.journal.routes(start)) == len(cluster.machines))
        cluster.measured_from = time.monotonic()
        if cluster.random.random() < 0.5:  # otherwise jobs start and finish during the handover
            HOLD.touch()
            with suppress(AssertionError):  # the jobs must continue before their timeout
                poll(lambda: cluster.host() is not cluster.web, timeout=_MAX_HOLD_S)
            cluster.release_jobs()
        cluster.wait_for_routes()
    return cluster.machines


def restart_postgres(cluster, _, number, outage_s=0.0):
    cluster.database.primary.stop(number)
    cluster.keep_fault(outage_s)
    cluster.database.primary.start()
    cluster.database.wait_for_standby()
    return cluster.machines


def promote(cluster, _, number, *, power_off=False):
    """Replace the primary. After SIGSTOP, its kernel still acknowledges every packet."""
    failed = cluster.database.primary
    if power_off:
        failed.machine.disconnect(cluster.machines)
    failed.machine.signal_all(number)
    cluster.database.promote()
    cluster.wait_for_work(cluster.machines, 1.0)
    failed.kill()
    if power_off:
        failed.machine.reconnect(cluster.machines)
    cluster.database.replace_standby()
    return cluster.machines


def lose_lock(cluster, victim):
    """Release the lock in the middle of a commit, which continues once there is another host."""
    hosts = cluster.count_hosts()
    cluster.query("INSERT INTO audit.unlock SELECT backend FROM embedq.host")
    poll(lambda: not cluster.query(_LOCK_TO_RELEASE))
    cluster.query("DELETE FROM audit.unlock")
    with cluster.interrupting([victim]):
        victim.signal_all(signal.SIGSTOP)  # clients look for a host only when theirs is silent
        cluster.release_jobs()
        poll(lambda: cluster.count_hosts() > hosts)
        victim.signal_all(signal.SIGCONT)
    return cluster.others(victim)


def lock_table(cluster, _, table=None, seconds=None):
    """Hold an ACCESS EXCLUSIVE lock for longer than the 5 seconds that a statement waits."""
    table = table or cluster.random.choice(TABLES)
    seconds = seconds or cluster.random.randint(6, 30)
    sys.stderr.write(f"locking {table} for {seconds} s\n")
    with cluster.database.primary.connect() as connection, connection.transaction():
        connection.execute(f"LOCK TABLE embedq.{table} IN ACCESS EXCLUSIVE MODE")
        cluster.keep_fault(seconds)
    return cluster.machines


def lock_steps(cluster, _):
    """Lock the table of steps until the write of a step has timed out.

    Another transaction that uses the table, such as that of a signal, can time out first.
    """
    primary = cluster.database.primary
    log = Path(f"{primary.machine.name}.log")
    start = len(log.read_text())
    with primary.connect() as connection, connection.transaction():
        connection.execute("LOCK TABLE embedq.job_step IN ACCESS EXCLUSIVE MODE")
        cluster.keep_fault(8)
        with suppress(AssertionError):  # the steps can also fail as part of that transaction
            poll(lambda: "INSERT INTO job_step" in log.read_text()[start:], timeout=20)
    return cluster.machines


def rotate_password(cluster, victim):
    """Change the password, and give it to the host only after the host has been replaced."""
    others, hosts = cluster.others(victim), cluster.count_hosts()
    # Until a process has the new password, it cannot find the next host.
    with cluster.interrupting([victim]):
        with cluster.interrupting(others[1:]):
            with cluster.interrupting(others[:1]):
                cluster.database.rotate_password()
                cluster.deploy_password(others[0])
            for machine in others[1:]:
                cluster.deploy_password(machine)
        cluster.hold_jobs(others)
        cluster.query(_END_READERS.format(victim.address))
        cluster.wait_for_work(others)
        poll(lambda: cluster.count_hosts() > hosts)
        cluster.deploy_password(victim, signal.SIGKILL)  # without a host, a drain takes 30 s
    return others


#: Makes the host need a new session, as more concurrent reads would. It keeps its lock.
_END_READERS = """
SELECT pg_terminate_backend(pid) FROM pg_stat_activity
WHERE client_addr='{}' AND pid NOT IN (SELECT backend FROM embedq.host)
"""
#: A listening session holds an advisory lock with one key. The host's lock has two.
_END_LISTENERS = """
SELECT pg_terminate_backend(pid) FROM pg_stat_activity
WHERE client_addr='{}' AND pid IN (
  SELECT pid FROM pg_locks WHERE locktype='advisory' AND objsubid=1 AND mode='ExclusiveLock')
"""
_LOCK_TO_RELEASE = (
    "SELECT 1 FROM pg_locks JOIN audit.unlock ON pid=backend AND locktype='advisory'"
)
_outage = partial(restart_postgres, number=signal.SIGINT)


#: The function, the machine that it receives, and the expected number of new hosts.
FAULTS = {
    "kill-host": (partial(stop, number=signal.SIGKILL), "host", 1),
    "kill-client": (partial(stop, number=signal.SIGKILL), "client", 0),
    "stop-host": (partial(stop, number=signal.SIGTERM), "host", 1),
    "power-off-host": (power_off, "host", 1),
    "power-off-client": (power_off, "client", 0),
    "kill-all": (kill_all, "host", 2),
    "gil-host": (hold_gil, "host", 0),
    "gil-client": (hold_gil, "client", 0),
    "freeze-host": (freeze, "host", 1),
    "freeze-client": (freeze, "client", 0),
    "isolate-host": (partial(partition, peers=True), "host", 1),
    "isolate-client": (partial(partition, peers=True), "client", 0),
    "host-without-postgres": (partial(partition, peers=False), "host", 1),
    "host-without-clients": (change_routes, "host", 0),
    "client-without-host": (change_routes, "client", 0),
    "end-host-listener": (end_listening_sessions, "host", 0),
    "end-client-listeners": (end_listening_sessions, "client", 0),
    "handover": (hand_over, "host", 2),
    "restart-postgres": (partial(restart_postgres, number=signal.SIGINT), "host", 1),
    "crash-postgres": (partial(restart_postgres, number=signal.SIGQUIT), "host", 1),
    "kill-primary": (partial(promote, number=signal.SIGKILL), "host", 1),
    "power-off-primary": (partial(promote, number=signal.SIGKILL, power_off=True), "host", 1),
    "freeze-primary": (partial(promote, number=signal.SIGSTOP), "host", 1),
    "lose-lock": (lose_lock, "host", 1),
    "short-outage": (partial(_outage, outage_s=SHORT_OUTAGE_S), "host", 1),
    "long-outage": (partial(_outage, outage_s=LONG_OUTAGE_S), "host", 1),
    "lock-steps": (lock_steps, "host", 0),
    "lock-queues": (partial(lock_table, table="queue", seconds=30), "host", 0),
    "lock-groups": (partial(lock_table, table="consumer_group", seconds=20), "host", 0),
    "lock-any-table": (lock_table, "host", 0),
    "rotate-password": (rotate_password, "host", 1),
}
#: The faults that have no effect, or that of another fault, unless clients use this route.
_REQUIRED_ROUTES = {
    "host-without-postgres": "tcp",
    "host-without-clients": "tcp",
    "client-without-host": "tcp",
    "end-host-listener": "database",
    "end-client-listeners": "database",
}
#: This step applies to the whole run: the machines reach PostgreSQL, but not each other.
DATABASE_ONLY = "database-only"
#: This step applies to the whole run: the quick jobs have an explicit `prefetch`.
PREFETCH = "prefetch"
#: This step moves the host to a wildcard endpoint, which a test may bind only in a namespace.
USE_WILDCARD = "use-wildcard"
#: This step plants a bug, which the checks must detect.
REMOVE_EPOCH_CHECK = "remove-epoch-check"
#: This step plants a bug for the whole run: the writes of a job do not wait for the store.
REMOVE_STORE_WAIT = "remove-store-wait"
#: Makes the application report bounds that ignore its prefetching.
UNDERSTATE_BOUND = "understate-bound"
_NO_CHECK = """
CREATE OR REPLACE FUNCTION embedq.check_epoch(expected BIGINT) RETURNS void
LANGUAGE plpgsql AS 'BEGIN END'
"""


def applicable_faults(*, database_only: bool) -> list[str]:
    route = "database" if database_only else "tcp"
    return [name for name in FAULTS if _REQUIRED_ROUTES.get(name, route) == route]


def _use_wildcard(cluster):
    host = cluster.host()
    others = cluster.others(host)
    for machine in (*others, host):
        cluster.stop(machine, signal.SIGTERM)
    cluster.start(host, EMBEDQ_ENDPOINT="tcp://*:5555")
    published = [(f"tcp://{host.address}:5555",)]
    poll(lambda: cluster.query("SELECT endpoint FROM embedq.host") == published)
    for machine in others:
        cluster.start(machine)
    cluster.wait_for_work(cluster.machines)


def _run(steps):
    if REMOVE_STORE_WAIT in steps:
        steps.remove(REMOVE_STORE_WAIT)
        Path("no-store-wait").touch()
    if UNDERSTATE_BOUND in steps:
        steps.remove(UNDERSTATE_BOUND)
        Path(UNDERSTATE_BOUND).touch()
    if PREFETCH in steps:
        steps.remove(PREFETCH)
        Path("prefetch").touch()
    cluster = Cluster(seed=" ".join(steps), database_only=DATABASE_ONLY in steps)
    steps = [step for step in steps if step != DATABASE_ONLY]
    outcomes, problems = [], []
    try:
        for step in steps:
            sys.stderr.write(f"{time.strftime('%X')} {step}\n")
            if step == REMOVE_EPOCH_CHECK:
                cluster.query(_NO_CHECK)
                continue
            if step == USE_WILDCARD:
                _use_wildcard(cluster)
                continue
            outcomes.append(cluster.inject(step))
            sys.stderr.write(f"{outcomes[-1]}\n")
            if problems := checker.deposed_commits(cluster.query):
                break
        else:
            problems = cluster.finish()
    except AssertionError as error:
        problems.append(f"after {len(outcomes)} faults: {error}")
        problems += repeats.problems(cluster.journal.since(), cluster.interruptions)
    events = Counter(each.event for each in cluster.journal.since())
    ran = len({each.tag for each in cluster.journal.since() if each.event == "effect"})
    counts = events["confirmed"], events["retryable"], ran, events["effect"] - ran
    return Report(outcomes, problems + cluster.errors, *counts)


def run_faults(folder: Path, steps: list[str]) -> Report:
    """Inject the named faults in order. The journal and all logs remain in `folder`."""
    command = [*ISOLATED, sys.executable, "-m", __name__, *steps]
    env = {**os.environ, "PYTHONPATH": PYTHONPATH}
    log = folder / "faults.log"
    with log.open("w") as errors:
        timeout = TIMEOUT_S * (3 + len(steps)) + LONG_OUTAGE_S * steps.count("long-outage")
        done = run(command, cwd=folder, env=env, stdout=-1, stderr=errors, timeout=timeout)
    assert done.returncode == 0, log.read_text()
    outcomes, *rest = json.loads(done.stdout)
    return Report([Outcome(*each) for each in outcomes], *rest)


if __name__ == "__main__":
    json.dump(_run(sys.argv[1:]), sys.stdout)
