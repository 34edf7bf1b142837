"""The SQL statements of the storage operations, by name."""

from __future__ import annotations

import inspect
import re

from embedq.storage import ops, statements as sql

MODULES = [sql, *filter(inspect.ismodule, vars(ops).values())]
MEMBERS = {name: found for each in MODULES for name, found in vars(each).items() if name[0] != "_"}
#: Functions that build a statement for a given size.
BUILDERS = {name: found for name, found in MEMBERS.items() if hasattr(found, "cache_info")}
#: The sizes that each builder is called with.
SIZES = {
    name: sql.ROW_COUNTS if name.startswith(("insert", "start")) else sql.IN_SIZES
    for name in BUILDERS
}
NAMED = {
    name: text
    for name, text in MEMBERS.items()
    if isinstance(text, str)
    and re.match(r"(SELECT|INSERT|UPDATE|DELETE) ", text)
    and name != "RECOUNT_SETTLED"  # runs offline
}
STATEMENTS = NAMED | {
    f"{name}({size})": builder(size) for name, builder in BUILDERS.items() for size in SIZES[name]
}
