"""Parse Python files in the background, and survive kill -9.

    python examples/quickstart.py --crash    # kills itself halfway
    python examples/quickstart.py            # finishes the work; nothing is lost
    python examples/quickstart.py --web      # keeps running and serves the dashboard

Each file is one message. A file that cannot be parsed is attempted three times and then becomes a
dead letter with its traceback. The input is the top-level modules of the standard library and two
invalid files; pass a folder to parse its files instead. The queue and the results are stored in
./quickstart-data.
"""

import argparse
import ast
import logging
import time
import warnings
from pathlib import Path

from quickstart_progress import Progress
from quickstart_results import FOLDER, Results, default_files, make_folder, python_files, summary
from quickstart_web import serve_dashboard

from embedq import Broker, Delivery, RetryPolicy

RETRY = RetryPolicy(max_attempts=3, base="200ms", cap="2s")

broker = Broker(FOLDER / "queue.db")
queue = broker.queue("files", str, retry=RETRY)
results = Results()


@queue.consumer(concurrency=4, timeout="1m")
def count_definitions(name: str, delivery: Delivery[str]) -> None:
    """Count the functions and classes of a file."""
    kinds = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)
    tree = ast.parse(Path(name).read_bytes(), name)
    number = sum(isinstance(node, kinds) for node in ast.walk(tree))
    # Saving is idempotent, so a redelivery after a crash does not count the file twice.
    results.save(name, number, delivery.attempt)


def put(files: list[str]) -> None:
    """Put one message per file in a single transaction, unless an earlier run did."""
    stats = queue.stats()
    if stats.stored or stats.dead or results.rows():
        print(f"resuming an earlier run of {len(files):,} messages")
    else:
        queue.put_many(files)
        print(f"put {len(files):,} messages")


def main() -> int:
    """Run the demo; return 1 if a message was lost."""
    parser = argparse.ArgumentParser()
    parser.add_argument("folder", nargs="?")
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--web", action="store_true", help="serve the dashboard until Ctrl-C")
    mode.add_argument("--crash", action="store_true", help="kill the program halfway")
    options = parser.parse_args()
    warnings.simplefilter("ignore")  # ignore syntax warnings from the parsed files
    logging.getLogger("embedq").setLevel(logging.ERROR)  # the summary lists the dead letters
    make_folder()
    files = python_files(options.folder) if options.folder else default_files()
    results.open()
    put(files)
    if options.web:
        return serve_dashboard(broker, files, results)
    if options.crash:
        results.crash_at = (len(results.rows()) + len(files)) / 2
    progress = Progress(results, queue, len(files))
    with broker:
        with progress:
            while queue.stats().length:
                progress.show()
                time.sleep(0.1)
        return summary(results, files, queue.dead.list(limit=len(files)))


if __name__ == "__main__":
    raise SystemExit(main())
