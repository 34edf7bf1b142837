"""Read a workflow's stored rows, and make a run differ from its journal."""

from embedq import gather


def rows(app, table):
    return app.backend.reader.read(lambda db: db.execute(f"SELECT * FROM {table}").fetchall())


def gather_in_two_runs(app, first, second):
    """Enqueue a job that passes other calls to its gather when it is resumed."""
    runs = [first]
    job = app.job(lambda: gather("all", runs.pop() if runs else second), name="parent")
    return job.enqueue()
