"""No modules import each other, including in functions and under TYPE_CHECKING."""

from graphlib import TopologicalSorter

import pytest


@pytest.mark.slow
def test_import_graph_has_no_cycle():
    import grimp

    graph = grimp.build_graph("embedq", "embedq_transports", "pyspark_embedq", cache_dir=None)
    imports = {name: graph.find_modules_directly_imported_by(name) for name in graph.modules}
    # Raises CycleError, which lists the modules involved.
    order = list(TopologicalSorter(imports).static_order())
    assert order.index("embedq.errors") < order.index("embedq.message")
