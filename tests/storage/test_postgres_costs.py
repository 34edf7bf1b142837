"""The costs of the PostgreSQL store, counted in round trips, rows and pages."""

import socket
import socketserver
import struct
import threading
from collections import Counter
from contextlib import closing, suppress

import pytest

from embedq import Broker, RetryPolicy
from embedq.broker.jobs.waiters import JobWaiters
from embedq.storage import ops
from embedq.storage.postgres.connection import PostgresConnection
from embedq.storage.postgres.schema import REQUEST_LOG_ROWS
from embedq.storage.postgres.store import PostgresStore, open_postgres_store
from embedq.storage.read import jobs as job_queries
from embedq.storage.workflow_tracker import WorkflowTracker
from tests.polling import wait_until
from tests.processes import TIMEOUT_S


class CountingProxy(socketserver.BaseRequestHandler):
    """Forwards a connection, and counts the Sync and Query messages, which end a request.

    A message is counted before it is read, so the count is complete when no data is unread.
    """

    def handle(self):
        self.server.clients.append(self.request)
        with socket.socket(socket.AF_UNIX) as server, suppress(OSError, struct.error):
            server.connect(self.server.target)
            responses = threading.Thread(target=self.respond, args=(server,))
            responses.start()
            self.forward(server, header_size=4)  # the first message has no type
            while kind := self.request.recv(1, socket.MSG_PEEK):
                if kind in {b"S", b"Q"}:
                    self.server.requests.append(kind)
                self.forward(server, header_size=5)
            server.shutdown(socket.SHUT_WR)
            responses.join(TIMEOUT_S)

    def forward(self, server, header_size):
        header = self.request.recv(header_size, socket.MSG_WAITALL)
        (size,) = struct.unpack("!i", header[-4:])
        server.sendall(header + self.request.recv(size - 4, socket.MSG_WAITALL))

    def respond(self, server):
        with suppress(OSError):
            while data := server.recv(1 << 16):
                self.request.sendall(data)


def has_unread_data(client):
    try:
        return bool(client.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT))
    except OSError:  # the socket has no data, or is closed
        return False


@pytest.fixture(scope="module")
def counted(postgres):
    """A broker, and a function that returns how many requests a call sends to PostgreSQL."""
    path = postgres.folder / ".s.PGSQL.5499"
    with socketserver.ThreadingUnixStreamServer(str(path), CountingProxy) as proxy:
        proxy.target = str(postgres.folder / ".s.PGSQL.5432")
        proxy.clients = []
        proxy.requests = []
        proxy.daemon_threads = True
        threading.Thread(target=proxy.serve_forever, args=(0.01,)).start()

        def requests_sent():
            # A read does not wait for its COMMIT, so it can return before the proxy has seen it.
            wait_until(lambda: not any(map(has_unread_data, proxy.clients)))
            return len(proxy.requests)

        def count(call):
            counts = []
            for _ in range(10):  # the heartbeat and maintenance add to some of the counts
                before = requests_sent()
                call()
                counts.append(requests_sent() - before)
            return min(counts)

        try:
            with Broker(postgres.new_schema().replace("port=5432", "port=5499")) as broker:
                yield broker, count
        finally:
            proxy.shutdown()
            path.unlink()


def add(a, b):
    return a + b


def test_put_get_and_ack_take_one_round_trip_each(counted):
    broker, count = counted
    queue = broker.queue("plain")
    assert count(lambda: queue.put(b"body")) == 1
    assert count(lambda: queue.put_many([b"body"] * 3, priority=1)) == 1
    deliveries = []
    assert count(lambda: deliveries.append(queue.get())) == 1
    assert count(lambda: deliveries.pop().ack()) == 1


def test_round_trips_of_a_job_are_bounded(counted, monkeypatch):
    broker, count = counted
    job = broker.job(add)
    finished = set()  # nothing waits in the host, so `wake` only has to record the jobs
    monkeypatch.setattr(JobWaiters, "wake", lambda _, seqs: finished.update(seqs))

    def run_and_read_the_result():
        before = len(finished)
        handle = job.enqueue(1, 2)
        wait_until(lambda: len(finished) > before)
        handle.result(TIMEOUT_S)

    # Two commits, and one read of the finished job. A read has two queries and a COMMIT.
    assert count(run_and_read_the_result) <= 2 + 3


def test_round_trips_of_a_wait_for_a_job_are_bounded(counted, monkeypatch):
    broker, count = counted
    waits = threading.Semaphore(0)
    is_pending = job_queries.is_pending

    def check_and_let_the_job_finish(db, seq):
        result = is_pending(db, seq)
        waits.release()
        return result

    @broker.job
    def finish_during_the_wait():  # a job that finishes sooner needs fewer reads
        assert waits.acquire(timeout=TIMEOUT_S)

    monkeypatch.setattr(job_queries, "is_pending", check_and_let_the_job_finish)
    finish_during_the_wait.enqueue().result(TIMEOUT_S)  # the consumer is now running
    commits = 2
    reads = 3 * (2 + 1)  # each has two queries and a COMMIT
    pending_check = 1 + 1
    requests = count(lambda: finish_during_the_wait.enqueue().result(TIMEOUT_S))
    assert requests <= commits + reads + pending_check


def test_status_of_a_job_takes_two_round_trips(counted):
    broker, count = counted
    job = broker.job(add, name="status")
    finished = job.enqueue(1, 2)
    finished.result(TIMEOUT_S)
    broker.queue(job.queue).pause()
    queued = job.enqueue(1, 2)
    for handle, state in [(finished, "succeeded"), (queued, "queued")]:
        assert handle.status().state == state
        assert count(handle.status) == 2 + 1  # nothing waits for the response to the COMMIT


def test_released_jobs_start_and_end_in_one_round_trip(counted):
    broker, count = counted
    queue = broker.queue("released")
    queue.put_many([b"body"] * 150)
    queue.settle(queue.get_many(150), "release")
    assert count(lambda: queue.settle(queue.get_many(150), "release")) == 2


#: Rows with negative seqs, which only a statement that scans a table or an index can reach.
FILLER = 5000
FILL = (
    "INSERT INTO msg(seq,queue,put_at,kind,crc,body) SELECT -n,1+n%2,0,0,0,'' FROM {0}",
    (
        "INSERT INTO delivery(seq,grp,attempt,epoch,counter,started,ended,due,closed) "
        "SELECT -n,1+n%2,1,0,0,0,0,1e15,1 FROM {0}"
    ),
    (
        "INSERT INTO job(seq,state,name,queue,enqueued,finished,expires,attempts,priority,crc,"
        "body,result) SELECT -n,'succeeded','add','add',0,0,1e15,1,0,0,'','' FROM {0}"
    ),
    "INSERT INTO job_failure(seq,origin,attempt,failed,error) SELECT -n,-n,1,1e15,'' FROM {0}",
    "INSERT INTO dedup(queue,key,seq,expires) SELECT 2,-n,-n,1e15 FROM {0}",
)


def rows_read(db):
    """Return how many rows all sessions have read from each index and, in scans, each table."""
    db.execute("SELECT pg_stat_force_next_flush()").fetchall()
    rows = db.execute(
        "SELECT indexrelname,idx_tup_read FROM pg_stat_user_indexes WHERE schemaname=:schema "
        "UNION SELECT relname,seq_tup_read FROM pg_stat_user_tables WHERE schemaname=:schema",
        {"schema": db.schema},
    )
    return Counter(dict(rows))


@pytest.mark.parametrize("statistics", ["none", "empty", "emptied", "one row"])
def test_plans_for_small_tables_read_few_rows_of_large_ones(postgres_url, monkeypatch, statistics):
    monkeypatch.setattr(PostgresStore, "check_health", lambda _: None)  # it would run ANALYZE
    open_postgres_store(postgres_url).close(clean=True)
    broker, attempts = Broker(f"{postgres_url}&application_name=plans"), []

    @broker.job(retry=RetryPolicy(2, base=0))
    def fail_once():
        attempts.append(None)
        assert len(attempts) % 2 == 0

    def work():
        fail_once.enqueue().result(TIMEOUT_S)
        queue = broker.queue("plain")
        queue.put(b"body", dedup_key=str(len(attempts)))
        queue.get().ack()
        queue.put_many([b"body"] * 20)
        queue.settle(queue.get_many(20), "release")
        deliveries = queue.get_many(20)
        queue.settle(deliveries[::2])
        queue.settle(deliveries[1::2])

    with closing(PostgresConnection(postgres_url)) as db:

        def fill(rows):
            for statement in FILL:
                db.execute(statement.format(f"generate_series({rows}) n")).fetchall()

        tables = [statement.split()[2].partition("(")[0] for statement in FILL]
        for table in tables:
            db.execute(f"ALTER TABLE {table} SET (autovacuum_enabled=off)").fetchall()
        if statistics == "one row":
            fill("1,1")
        elif statistics == "emptied":  # the usual state of a queue: many pages, and no rows
            fill(f"1,{FILLER}")
            for table in tables:
                db.execute(f"DELETE FROM {table}").fetchall()
        if statistics != "none":
            db.execute(f"VACUUM (ANALYZE,TRUNCATE off) {','.join(tables)}").fetchall()
        before = rows_read(db)
        with broker:
            work()
            fill(f"2,{FILLER}")
            work()
        # A session reports its counts when it ends.
        others = "SELECT 1 FROM pg_stat_activity WHERE application_name='plans'"
        wait_until(lambda: not db.execute(others).fetchall())
        counts = rows_read(db) - before
    assert counts["msg_pkey"] > 0
    assert [each for each in counts.items() if each[1] > FILLER * 0.45] == []


@pytest.mark.parametrize("is_analyzed", [False, True])
@pytest.mark.parametrize("state", ["succeeded", "cancelled"])
def test_ending_of_a_child_reads_only_its_own_rows(postgres_url, state, is_analyzed):
    count = 200
    open_postgres_store(postgres_url).close(clean=True)
    with closing(PostgresConnection(postgres_url)) as db:
        numbers = f"FROM generate_series(1,{count}) n"
        for statement in (
            "BEGIN",
            # Each wait has the child 1, and the first wait also has many other children.
            (
                "INSERT INTO job_wait(id,seq,name,kind,state,started,total) "
                f"SELECT n,-n,'all','gather','open',0,{count + 1} {numbers}"
            ),
            f"INSERT INTO job_child(wait,position,seq) SELECT n,0,1 {numbers}",
            f"INSERT INTO job_child(wait,position,seq) SELECT 1,n,1+n {numbers}",
            (
                "INSERT INTO job(seq,state,name,queue,enqueued,finished,expires,attempts,priority,"
                f"crc,body,result) SELECT n,'{state}','add','add',0,0,1e15,1,0,0,'','' {numbers}"
            ),
            "ANALYZE job_child" if is_analyzed else "SELECT 1",
        ):
            db.execute(statement)
        tracker = WorkflowTracker(db)

        def rows_read_to_end(seq):
            query = (
                "SELECT CAST(sum(pg_stat_get_xact_tuples_returned(oid)) AS BIGINT) FROM pg_class "
                "WHERE relname LIKE 'job_child%' AND relnamespace=to_regnamespace(?)"
            )
            (before,) = db.execute(query, (db.schema,)).fetchone()
            tracker.note_ended([seq])
            tracker.flush()
            return db.execute(query, (db.schema,)).fetchone()[0] - before

        assert 0 < rows_read_to_end(2) <= 4
        assert count <= rows_read_to_end(1) <= 4 * count
        ended = db.execute("SELECT count(*) FROM job_child WHERE state=?", (state,)).fetchone()
        counted = db.execute("SELECT CAST(sum(succeeded+failed) AS BIGINT) FROM job_wait")
        assert ended == counted.fetchone() == (count + 1,)


def test_requests_do_not_leave_a_row_version_each_for_an_open_transaction(postgres_url):
    store = open_postgres_store(postgres_url, durability="normal")
    session = ops.OpenSession("client", 0, b"token")
    last = 2 * REQUEST_LOG_ROWS + 10
    with closing(PostgresConnection(postgres_url)) as db:
        try:
            store.commit([session])
            db.execute("BEGIN ISOLATION LEVEL REPEATABLE READ")
            db.execute("SELECT pg_current_xact_id()").fetchall()
            store.commit([ops.SavePutResults(session.id, {n: (n, 1)}) for n in range(last + 1)])
        finally:
            store.close(clean=False)
        db.execute("COMMIT")
        assert db.execute("SELECT pg_relation_size('session')").fetchone() == (8192,)
        assert db.execute("SELECT count(*) FROM request_log").fetchone()[0] < REQUEST_LOG_ROWS
    store = open_postgres_store(postgres_url, durability="normal")
    try:
        store.commit([session])
    finally:
        store.close(clean=True)
    assert ops.decode_put_results(session.requests) == {last: (last, 1)}
