"""PostgreSQL accepts every statement of the operations, and the values that they store."""

import ast
import importlib
import inspect
import pkgutil
import random
import re
from contextlib import closing, suppress

from embedq import Broker, gather
from embedq.storage import descendants, fanout, ops, statements, workflow_tracker
from embedq.storage.postgres.connection import PostgresConnection, number_placeholders
from embedq.testing import Sandbox
from tests.storage.statements import STATEMENTS

MODULES = [statements, descendants, fanout, workflow_tracker] + [
    importlib.import_module(each.name)
    for each in pkgutil.iter_modules(ops.__path__, f"{ops.__name__}.")
]
ONLY_FOR_FILES = {statements.STRANDED, ops.messages.APPEND_PLAIN}
INT8, BYTEA = 20, 17


def texts_in(node, names):
    """Yield the value of each string expression that needs no local variable."""
    if isinstance(node, ast.JoinedStr | ast.Constant):
        with suppress(NameError):
            yield eval(compile(ast.Expression(node), "<statement>", "eval"), dict(names))
    else:
        for child in ast.iter_child_nodes(node):
            yield from texts_in(child, names)


def all_statements():
    found = [*STATEMENTS.values()]
    for module in MODULES:
        found += vars(module).values()
        for node in ast.walk(ast.parse(inspect.getsource(module))):
            if isinstance(node, ast.FunctionDef):
                found += texts_in(node, vars(module))
    complete = re.compile(r"(?s)\s*(SELECT .*FROM|UPDATE |DELETE |WITH |INSERT .*(VALUES|SELECT))")
    texts = {each for each in found if isinstance(each, str) and complete.match(each)}
    return sorted(each for each in texts - ONLY_FOR_FILES if "{}" not in each)


def parameter_types(text):
    """Return the types that the server cannot infer, which are those in a VALUES subquery."""
    if "FROM (VALUES" not in text:
        return None
    count = text.count("$")
    if text.startswith("INSERT INTO msg"):
        return [INT8] * 4 + [INT8, BYTEA] * (count // 2 - 2)
    return [INT8] * count


def test_every_statement_can_be_prepared(postgres_storage):
    texts = [number_placeholders(each)[0] for each in all_statements()]
    assert len(texts) > 250
    with postgres_storage.database() as url, closing(PostgresConnection(url)) as db:
        server = db._pg
        server.exit_pipeline_mode()
        results = {
            each: server.prepare(b"", each.encode(), parameter_types(each)) for each in texts
        }
        assert {text: r.error_message for text, r in results.items() if r.error_message} == {}


def test_limit_key_can_be_longer_than_an_index_entry(sandbox_storage):
    prefix = random.Random(0).randbytes(4_000).hex()  # PostgreSQL cannot compress it
    with Sandbox() as sandbox:
        job = Broker("q.db").job(
            lambda key: 0, name="job", limit_key=lambda key: key, rate_per_key="2/h"
        )
        handles = [job.enqueue(prefix + suffix) for suffix in "aaab"]
        sandbox.run_until_idle()
        assert [each.status().finished for each in handles] == [True, True, False, True]
        sandbox.advance("61m")
        assert handles[2].status().finished


def test_child_at_two_positions_is_cancelled_with_its_last_parent(sandbox_storage):
    with Sandbox() as sandbox:
        broker = Broker("q.db")
        child = broker.job(lambda: 0, name="child").using(unique_key="k", delay="1h")
        parent = broker.job(lambda count: gather("all", [child.call()] * count), name="parent")
        handles = [parent.enqueue(1), parent.enqueue(2)]
        for handle, state in zip(handles, ["delayed", "cancelled"], strict=True):
            sandbox.run_until_idle()
            assert handle.cancel()
            sandbox.run_until_idle()
            assert [each.state for each in broker.jobs.list(name="child")] == [state]
