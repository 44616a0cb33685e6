"""The repository's Python files as syntax trees, with their imports. Each file is parsed once, at its first use."""

from __future__ import annotations

import ast
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import cached_property
from graphlib import CycleError, TopologicalSorter
from importlib.util import resolve_name
from pathlib import Path

ROOT = Path(__file__).parents[2]
COMPILED = "trmq._kernel"
"""A module without a Python file. It is not a name of its package's `__init__.py`."""


@dataclass
class Source:
    """One file. `path` is relative to the repository, for example "src/trmq/log/store.py"."""

    path: str
    text: str

    @property
    def module(self) -> str:
        """The dotted name: "trmq.log.store"."""
        return ".".join(self.parts).removesuffix(".py").removesuffix(".__init__")

    @property
    def parts(self) -> list[str]:
        """The path from the top-level package on."""
        return self.path.split("/")[2 if self.path.startswith("integrations/") else 1 :]

    @property
    def name(self) -> str:
        """The path inside the top-level package: "log/store.py"."""
        return self.path.split("/", 2)[-1]

    @property
    def room(self) -> str:
        """The first part of `name`: "log".

        The modules of `common/` and `runtime/` have different users, so each is a room of its own. So is each folder of `cluster_ops/`.
        """
        first, _, rest = self.name.partition("/")
        if first == "cluster_ops" and "/" in rest:
            return rest.partition("/")[0]
        return (rest if first in ("common", "runtime") else first).removesuffix(".py")

    @cached_property
    def nodes(self) -> list[ast.AST]:
        return list(ast.walk(ast.parse(self.text, self.path)))

    @cached_property
    def imports(self) -> list[str]:
        """The full name of each imported thing. Imports in functions, under TYPE_CHECKING and by `import_module("...")` count too."""
        package, found = self.parts[:-1], []
        for node in self.nodes:
            if isinstance(node, ast.Import):
                found += [alias.name for alias in node.names]
            elif isinstance(node, ast.ImportFrom):
                base = package[: len(package) - node.level + 1] if node.level else []
                found += [".".join(filter(None, [*base, node.module, alias.name])) for alias in node.names]
            elif isinstance(node, ast.Call) and getattr(node.func, "id", "") == "import_module" and isinstance(node.args[0], ast.Constant):
                found.append(resolve_name(node.args[0].value, ".".join(package)))
        return found


def read(*folders: str) -> list[Source]:
    paths = [path for folder in folders for path in sorted((ROOT / folder).rglob("*.py"))]
    return [Source(path.relative_to(ROOT).as_posix(), path.read_text(encoding="utf-8")) for path in paths]


def import_edges(sources: list[Source]) -> list[tuple[Source, Source]]:
    """(importer, imported) for each import between these files."""
    modules = {source.module: source for source in sources}
    return [
        (source, target)
        for source in sources
        for name in source.imports
        if name != COMPILED and (target := modules.get(name) or modules.get(name.rpartition(".")[0]))
    ]


def import_graph(sources: list[Source], key: Callable[[Source], str]) -> dict[str, list[str]]:
    """Node -> the nodes that it imports. Files with the same `key` are one node."""
    graph: dict[str, list[str]] = {}
    for source, target in import_edges(sources):
        if key(source) != key(target):
            graph.setdefault(key(source), []).append(key(target))
    return graph


def circle(graph: Mapping[str, Iterable[str]]) -> str | None:
    """One circle of the graph as "a -> b -> a", or None."""
    try:
        TopologicalSorter(graph).prepare()
    except CycleError as error:
        return " -> ".join(reversed(error.args[1]))
    return None
