"""The work of one commit does not grow with the data that the database holds."""

import pytest

from embedq.storage.ops import Pause
from tests.growth import bulk, scenarios
from tests.growth.deployment import Deployment
from tests.growth.meter import Meter, all_kinds, growing
from tests.storages import SQLITE

pytestmark = pytest.mark.slow

#: Numbers of rows. Both exceed the batch sizes in conftest.py.
SMALL, LARGE = 150, 750
#: The tasks and operations that no scenario runs, with the reason.
NOT_RUN = {
    "PutTask": "abstract base class",
    "SettleTask": "abstract base class",
    "_EndRunTask": "abstract base class",
    "_OutboxTask": "abstract base class",
}
#: Sets a parameter of a PostgreSQL transaction, and reads no table.
POSTGRES_ONLY = {"_MakeDurable"}
#: By workload, the commits that must be atomic, and therefore grow with the rows that they change.
ATOMIC = {
    "seek": {"SeekTask": "consumers would receive a partly rewound group out of order"},
    "descendants": {"CancelJobTask": "no child may outlive the cancellation; see gather_children"},
    "queues": {"SaveQueueDefaults": "a queue follows a default only while their values are equal"},
}
WORKLOADS = [("sqlite", each) for each in bulk.WORKLOADS] + [
    pytest.param("postgres", each, marks=pytest.mark.system)
    for each in bulk.WORKLOADS
    if each.__name__ not in ATOMIC
]


def check_growth(small, large, known):
    """Fail if a commit grows, or if one that is `known` to grow no longer does."""
    found = growing(small, large)
    for label in {label for label, _ in large.costs} & known.keys():
        for kind in known[label]:
            keys = [key for key in found if key[0] == label and kind in key[1]]
            assert keys, f"{kind} no longer grows in {label}; remove its entry"
            found = {key: costs for key, costs in found.items() if key not in keys}
    assert not found, "\n".join(f"{key}: {old}, then {new}" for key, (old, new) in found.items())


def growing_kinds(small, large):
    return {kind for _, kinds in growing(small, large) for kind in kinds}


def run_scenarios(storage, selected, size):
    meter = Meter()
    with storage.database() as location, Deployment(location, scenarios.declare) as deployment:
        deployment.start()
        deployment.disable_autovacuum()
        running = {each.__name__: each(deployment) for each in selected}
        for each in running.values():
            next(each)
        scenarios.add_unrelated_data(deployment, size)
        with meter.installed():
            for name, each in running.items():
                meter.label = name
                next(each, None)
    return meter


def run_workload(storage, workload, size):
    meter = Meter(workload.__name__)
    with storage.database() as location, Deployment(location, lambda _: None) as deployment:
        deployment.start()
        deployment.disable_autovacuum()
        running = workload(deployment, size)
        next(running)
        with meter.installed():
            next(running, None)
    return meter


@pytest.mark.long
def test_no_kind_of_commit_grows_with_unrelated_data(storage):
    small, large = (run_scenarios(storage, scenarios.SCENARIOS, size) for size in (SMALL, LARGE))
    not_run = {each.__name__ for each in all_kinds() - (small.seen & large.seen)}
    assert not_run - POSTGRES_ONLY == NOT_RUN.keys(), (
        "run each new task or operation in scenarios.py, or add it to NOT_RUN with a reason"
    )
    check_growth(small, large, {})


@pytest.mark.parametrize(("storage", "workload"), WORKLOADS, indirect=["storage"])
def test_bulk_work_is_divided_into_bounded_commits(storage, workload):
    small, large = (run_workload(storage, workload, size) for size in (SMALL, LARGE))
    check_growth(small, large, ATOMIC)


def test_operation_that_scans_a_table_is_detected(monkeypatch):
    def scan(_, tx):
        tx.execute("SELECT sum(finished) FROM job").fetchall()

    monkeypatch.setattr(Pause, "execute", scan)
    selected = [scenarios.administration]
    small, large = (run_scenarios(SQLITE, selected, size) for size in (SMALL, LARGE))
    assert "Pause" in growing_kinds(small, large)


def test_purge_in_one_commit_is_detected(storage, monkeypatch):
    monkeypatch.setattr("embedq.broker.maintenance.purge.PURGE_BATCH", LARGE)
    monkeypatch.setattr("embedq.broker.batching.SCAN_ROWS", LARGE)
    small, large = (run_workload(storage, bulk.purge, size) for size in (SMALL, LARGE))
    assert "PurgeTask" in growing_kinds(small, large)
