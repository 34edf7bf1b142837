"""Declare the same jobs in a test and in the processes that it starts.

A module with job functions calls `declare_in_worker` on its last line.
"""

import multiprocessing
import os
import pickle
from pathlib import Path

from embedq import Broker

VARIABLE = "TEST_JOB_FOLDER"
#: The path or URL of the database, if it is not the file in that folder.
LOCATION = "TEST_JOB_DATABASE"


def folder():
    """Return the directory that the `job_folder` fixture shares with subprocesses."""
    return Path(os.environ[VARIABLE])


def deploy(declare, *arguments, **settings):
    """Return a new broker and the result of `declare(broker, *arguments)`."""
    (folder() / "declaration").write_bytes(pickle.dumps((declare, arguments)))
    return load(**settings)


def load(**settings):
    declare, arguments = pickle.loads((folder() / "declaration").read_bytes())
    broker = Broker(os.environ.get(LOCATION, folder() / "q.db"), durability="normal", **settings)
    return broker, declare(broker, *arguments)


def declare_in_worker():
    return load() if multiprocessing.parent_process() else None
