"""The package's modules form layers."""

import ast
from graphlib import TopologicalSorter
from pathlib import Path


def test_there_is_no_import_cycle_even_inside_functions() -> None:
    imports: dict[str, list[str]] = {}
    for path in (Path(__file__).parents[1] / "raftlock").glob("*.py"):
        relative = [node for node in ast.walk(ast.parse(path.read_text())) if isinstance(node, ast.ImportFrom) and node.level]
        imports[path.stem] = [node.module or alias.name for node in relative for alias in node.names]
    order = list(TopologicalSorter(imports).static_order())  # raises CycleError
    assert order.index("_base") < order.index("_client")
