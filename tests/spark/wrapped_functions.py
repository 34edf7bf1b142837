"""Compare the functions that Spark handlers replace with the list in the reference.

The argument has the settings of the session as JSON.
"""

import importlib
import inspect
import json
import re
import sys
import threading
from functools import partial

from embedq import Broker
from embedq.spark import session
from tests.docs.markdown import ROOT
from tests.spark.handlers import declare, in_new_thread


def documented():
    page = (ROOT / "docs/internals/platforms.md").read_text("utf-8")
    section = page.partition("## Wrapped functions")[2].partition("\n#")[0]
    rows = re.findall(r"(?m)^\| `(\S+)` \| (.+?) \|", section)
    return {(module, name) for module, names in rows for name in re.findall("`(.+?)`", names)}


def functions(module, owner, prefix=""):
    for name, member in list(vars(owner).items()):
        if issubclass(type(member), type):
            if (member.__module__, member.__qualname__) == (module, prefix + name):
                yield from functions(module, member, f"{prefix}{name}.")
        elif inspect.isroutine(member) or isinstance(member, property):
            yield (module, prefix + name), member


def all_functions():
    modules = [each for each in list(sys.modules.items()) if inspect.ismodule(each[1])]
    return dict(each for name, module in modules for each in functions(name, module))


def main():
    session(master="local[1]", **json.loads(sys.argv[1]))
    for module, _ in documented():
        importlib.import_module(module)
    threading.Timer.start = threading.Thread.start  # as a tracer gives it its own method
    with Broker("q.db") as broker:
        before = all_functions()
        for mode in ("shared", "isolated"):
            declare(broker, partial(session), mode)(lambda own: in_new_thread(lambda: own.version))
        after = all_functions()
    replaced = {key for key, function in before.items() if after.get(key) is not function}
    replaced.discard(("py4j.java_gateway", "get_return_value"))  # by PySpark, for each session
    assert replaced == documented(), replaced ^ documented()


if __name__ == "__main__":
    main()
