"""Fork a running application while another thread holds each lock that embedq has created.

Arguments: a folder, the role, and optionally "plant" to add a lock that a child does not release.
Prints a JSON object that maps the place where a lock was created to the exit code of the child.
"""

import _thread
import faulthandler
import json
import os
import sys
import threading
import traceback
import warnings
import weakref
from collections import defaultdict
from pathlib import Path

LOCKS = defaultdict(list)
LIBRARIES = {"threading", "queue", "embedq.support.locks"}
plain_lock = threading.Lock


def recording(create):
    """Wrap a lock class. Events and conditions create their locks through it too."""

    def create_and_record():
        lock, frame = create(), sys._getframe(1)
        while frame.f_back and frame.f_globals["__name__"] in LIBRARIES:
            frame = frame.f_back
        if (module := frame.f_globals["__name__"]).startswith("embedq"):
            LOCKS[f"{module}:{frame.f_lineno}"].append(weakref.ref(lock))
        return lock

    return create_and_record


class Holder:
    """Holds locks on another thread during the fork, after embedq's hooks have prepared it."""

    def __init__(self):
        self.locks = []
        # Registered first, so `before` runs last and `after_in_parent` first.
        os.register_at_fork(before=self.acquire, after_in_parent=self.release)

    def acquire(self):
        self.held, self.forked = plain_lock(), plain_lock()
        self.held.acquire()
        self.forked.acquire()
        _thread.start_new_thread(self.hold, ())
        self.held.acquire()

    def hold(self):
        forked = self.forked
        # A lock that cannot be acquired is already held by another thread.
        taken = [lock for lock in self.locks if lock.acquire(timeout=0.01)]
        self.held.release()
        forked.acquire()
        for lock in taken:
            lock.release()

    def release(self):
        self.forked.release()


def use_in_child(app, enqueue_task):
    broker = app.broker
    broker.queue("threads1").put("x")
    app.job.enqueue("x")
    enqueue_task()
    broker.job(lambda: None, name="declared_in_child")
    broker.on("dead", print)
    with broker:
        broker.stats()


def django_task(broker):
    import django
    from django.conf import settings

    sys.modules[__name__].broker = broker
    settings.configure(
        INSTALLED_APPS=["django_tasks"],
        TASKS={"default": {"BACKEND": "embedq.contrib.django_tasks.EmbedqBackend"}},
        EMBEDQ={"BROKER": "__main__:broker"},
    )
    django.setup()
    from django_tasks import task

    return task(report).enqueue


def report():
    """Do nothing."""


def main(folder, role, plant=None):
    holder = Holder()
    threading.Lock, threading.RLock = recording(threading.Lock), recording(threading.RLock)
    warnings.simplefilter("ignore")  # Python 3.12 warns about forking with threads
    from tests.reliability.lifecycle_app import App

    app = App(Path(folder), role)
    enqueue_task = django_task(app.broker)
    codes = {}
    with app.broker:
        enqueue_task()
        app.check_that_it_works()
        if plant:
            app.broker.consumers._lock = plain_lock()
            LOCKS.clear()
            LOCKS["planted"].append(weakref.ref(app.broker.consumers._lock))
        for place, references in list(LOCKS.items()):
            holder.locks = [lock for each in references if (lock := each()) is not None]
            if not holder.locks:
                continue
            if (child := os.fork()) == 0:
                faulthandler.dump_traceback_later(1 if plant else 60, exit=True)
                try:
                    use_in_child(app, enqueue_task)
                except BaseException:  # noqa: BLE001
                    traceback.print_exc()
                    os._exit(2)
                os._exit(0)
            codes[place] = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
            if codes[place]:
                break
    sys.stdout.write(json.dumps(codes))


if __name__ == "__main__":
    main(*sys.argv[1:])
