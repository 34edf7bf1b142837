"""The queues and the consumer of spark_pipeline.py."""

import ast
import os
import tempfile
import warnings
from dataclasses import dataclass
from pathlib import Path

from embedq import Broker, RetryPolicy


@dataclass
class Result:
    """The counts for one file. Spark reads these fields as columns."""

    file: str
    functions: int
    classes: int


# Worker processes inherit this variable, so they open the same database.
os.environ.setdefault("EMBEDQ_PATH", str(Path(tempfile.mkdtemp()) / "pipeline.db"))
broker = Broker()
# retain= keeps settled messages and their history for Spark to read.
files = broker.queue("files", str, retry=RetryPolicy(3, base="200ms", cap="2s"), retain="1d")
results = broker.queue("results", Result, retain="1d")
warnings.simplefilter("ignore")  # syntax warnings from the parsed files


@files.consumer(pool="process", concurrency=2, timeout="1m")
def count_definitions(name: str) -> None:
    """Count the functions and classes of a file."""
    tree = ast.parse(Path(name).read_bytes(), name)
    kinds = [type(node) for node in ast.walk(tree)]
    functions = kinds.count(ast.FunctionDef) + kinds.count(ast.AsyncFunctionDef)
    # The dedup key prevents a duplicate result if the file is parsed again after a crash.
    results.put(Result(name, functions, kinds.count(ast.ClassDef)), dedup_key=name[-200:])
