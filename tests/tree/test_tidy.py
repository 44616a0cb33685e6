"""The rules of the architecture: imports, waiting, access to the machine, and sizes.

A room is a package or module directly inside a top-level package. Each rule is a function that reads source files and yields violations.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Callable, Iterator

import pytest

from support.source_tree import ROOT, Source, circle, import_edges, import_graph, read

VALUES = {"host", "errors", "message", "message_filter", "record", "config", "broker_roles", "key_window", "credentials", "structuring"}
VALUES |= {"inner_batch", "kernel", "option_names", "pacing", "progress_log", "disk_meter", "usage", "generations", "group_counts"}
VALUES |= {"damage_report"}
VALUES |= {"remedies", "bucket", "guesses", "crowding"}
VALUES |= {"client_times", "file_seal"}
"""Modules that every room may use."""
WAITING = {"watermark", "signals", "nursery", "durable_file"}
"""Modules that only the shell may use."""
ARROWS: dict[str, set[str]] = {
    "errors": set(),
    "disk_meter": set(),
    "damage_report": set(),
    "host": {"errors", "disk_meter"},
    "message": {"errors"},
    "record": {"errors", "message"},
    "inner_batch": {"message", "record"},
    "broker_roles": set(),
    "key_window": set(),
    "client_times": set(),
    "credentials": set(),
    "config": {"errors", "host", "message", "broker_roles", "key_window", "client_times", "credentials", "remedies"},
    "watermark": {"errors"},
    "signals": {"pacing"},
    "pacing": set(),
    "progress_log": set(),
    "usage": set(),
    "bucket": set(),
    "guesses": {"bucket"},
    "crowding": set(),
    "generations": set(),
    "group_counts": set(),
    "structuring": set(),
    "message_filter": set(),
    "sql92": set(),
    "durable_file": {"host"},
    "nursery": set(),
    "plain_text": set(),
    "option_names": set(),
    "remedies": set(),
    "log_output": {"errors", "plain_text"},
    "real_host": {"host", "errors", "credentials", "signals", "disk_meter"},
    "wire": VALUES,
    "log": VALUES | WAITING,
    "replica": VALUES | WAITING | {"log", "wire", "raft"},
    "remoting": VALUES | WAITING | {"wire"},
    "raft": VALUES | WAITING | {"wire", "remoting"},
    "controller": VALUES | WAITING | {"wire", "remoting", "raft"},
    "route": VALUES | WAITING | {"wire", "remoting"},
    "broker": VALUES | WAITING | {"wire", "remoting", "log", "route", "replica", "raft"},
    "client": VALUES | WAITING | {"wire", "remoting", "route"},
    "sim": VALUES | WAITING,
    "verify": VALUES | WAITING | {"wire", "remoting", "client", "real_host"},
    "cli": VALUES | WAITING | {"wire", "remoting", "log", "route", "broker", "controller", "client", "real_host", "verify", "log_output"},
    "faces": {"client", "errors", "real_host"},
    "entry": {"client", "config", "credentials", "host", "real_host", "option_names"},
    "aio": {"client", "entry", "faces"},
    "sync": {"client", "entry", "faces"},
    "trio_asyncio": {"client", "errors", "faces"},
    "testing": VALUES | WAITING | {"route", "broker", "controller", "real_host", "sim", "entry"},
    "pytest_plugin": {"testing"},
    "__init__": {"testing", "credentials", "aio", "sync", "client", "entry", "errors", "message", "structuring"},
    "__main__": {"cli"},
}
ARROWS["broker"] |= {"sql92"}
ARROWS["client"] |= {"sql92"}
ARROWS["cli"] |= {"testing", "plain_text"}
ARROWS["metrics"] = VALUES | {"wire", "remoting", "log", "replica", "route", "broker", "controller", "real_host"}
ARROWS["metrics"] |= {"survey", "durable_file", "store_layout"}
ARROWS["cli"] |= {"metrics"}
ARROWS["tls"] = {"host", "errors", "config", "wire", "crowding"}
ARROWS |= {room: ARROWS[room] | {"tls"} for room in ("replica", "controller", "route", "broker", "cli", "testing", "entry", "__init__")}
ARROWS["grpc"] = VALUES | WAITING | {"wire", "remoting", "tls", "client", "broker"}  # of the broker only the policies
ARROWS |= {room: ARROWS[room] | {"grpc"} for room in ("cli", "testing")}
ARROWS["survey"] = VALUES | {"signals", "wire", "client", "real_host", "plain_text"}
ARROWS["console"] = VALUES | WAITING | {"wire", "client", "survey", "plain_text"}
ARROWS["cli"] |= {"survey", "console"}
ARROWS["relay"] = VALUES | WAITING | {"wire", "remoting", "tls", "route", "client"}
ARROWS["cli"] |= {"relay", "raft", "replica"}
ARROWS["moving"] = VALUES | {"wire", "route", "client"}
ARROWS["cli"] |= {"moving"}
ARROWS["cluster_ops"] = set()
ARROWS["definitions"] = VALUES | {"wire", "remoting", "replica", "broker", "client", "survey", "moving", "plain_text"}
ARROWS["processes"] = {"config", "errors", "real_host", "signals"}
ARROWS["new_cluster"] = {"config", "credentials", "errors", "tls", "relay", "processes", "real_host"}
ARROWS["upkeep"] = VALUES | {"wire", "remoting", "client", "real_host", "store_layout", "store_ops"}
ARROWS["upkeep"] |= {"survey", "moving", "processes", "new_cluster"}
ARROWS["store_layout"] = set()
ARROWS["file_seal"] = set()
ARROWS["store_ops"] = VALUES | {"durable_file", "wire", "log", "replica", "real_host", "plain_text", "store_layout"}
ARROWS["log"] |= {"store_layout"}
ARROWS["broker"] |= {"store_layout"}
ARROWS["cli"] |= {"definitions", "processes", "new_cluster", "upkeep", "store_ops", "store_layout"}
ARROWS["remoting"] |= {"tls"}
ARROWS = {room: arrows | {"kernel", "installation"} for room, arrows in ARROWS.items()} | {"kernel": set(), "installation": set()}
SHELL_ROOMS = WAITING | {"remoting", "broker", "client", "sim", "verify", "cli", "real_host", "__init__", "__main__", "aio", "faces"}
SHELL_ROOMS |= {"testing", "tls", "grpc", "metrics", "survey", "console", "moving"}
SHELL_ROOMS |= {"definitions", "processes", "upkeep", "store_ops"}
SHELL_MODULES = {
    "trio_asyncio.py",
    "controller/service.py",
    "controller/settings.py",
    "controller/watch.py",
    "log/truncate.py",
    "log/durability/cleaner.py",
    "log/durability/clock_file.py",
    "log/durability/retention_policy.py",
    "log/opening.py",
    "log/dropping.py",
    "log/base/cold_reads.py",
    "log/base/damage.py",
    "log/consumequeue/unit_search.py",
    "log/mending/giving_up.py",
    "log/mending/lost_files.py",
    "log/mending/note.py",
    "log/mending/older_segments.py",
    "log/mending/patch.py",
    "log/mending/index_scrubber.py",
    "log/mending/scrubber.py",
    "log/durability/durability.py",
    "log/durability/draining.py",
    "log/durability/index_truncation.py",
    "log/durability/marks.py",
    "log/base/scheduling.py",
    "log/service.py",
    "log/durability/checkpoint.py",
    "log/base/config_file.py",
    "log/base/inventory.py",
    "log/check/check_seals.py",
    "relay/broker_ports.py",
    "relay/channel.py",
    "relay/tls_channel.py",
    "relay/copying.py",
    "relay/destination.py",
    "relay/kept_link.py",
    "relay/links.py",
    "relay/name_port.py",
    "relay/numbering.py",
    "relay/one_port.py",
    "relay/own_host.py",
    "relay/service.py",
    "relay/signed_requests.py",
    "relay/stand_ins.py",
    "relay/watch.py",
    "raft/group.py",
    "raft/journal.py",
    "raft/node.py",
    "raft/peers.py",
    "raft/vote_file.py",
    "raft/voter_peers.py",
    "replica/dispatcher.py",
    "replica/epoch_slave.py",
    "replica/master.py",
    "replica/divergence.py",
    "replica/join_protocol.py",
    "replica/slave.py",
    "replica/standing/assignment.py",
    "replica/standing/committed_marks.py",
    "replica/standing/group_file.py",
    "replica/standing/lost_tail.py",
    "route/broker_requests.py",
    "route/broker_users.py",
    "route/config_requests.py",
    "route/master_notices.py",
    "route/controller_client.py",
    "route/notifier.py",
    "route/service.py",
    "route/watch.py",
}
"""Modules that may wait, in rooms whose other modules may not."""
MACHINE = {
    "os",
    "socket",
    "time",
    "random",
    "threading",
    "mmap",
    "fcntl",
    "resource",
    "secrets",
    "uuid",
    "subprocess",
    "shutil",
    "tempfile",
}
MACHINE_ALLOWED = {
    "real_host": MACHINE,
    "runtime/log_output.py": {"threading"},  # a blocked log must not block the loop
    "faces": {"os", "threading"},  # the thread of a synchronous client, and the process that owns it
    "kernel.py": {"os"},  # the variable that switches it off
    "host.py": {"random"},  # for a type annotation
    "log/index/slots.py": {"mmap"},  # only memory, without a file
    "structuring.py": {"uuid"},  # for the type
    "tls": {"os", "tempfile"},  # OpenSSL reads certificates from the machine's own files
    "sim": {"random"},  # seeded only
    "verify": {"os", "subprocess"},  # the user's commands that kill and restart
    "testing": {"os", "socket", "threading"},  # it reserves ports, and gives the nodes a thread
    "console/port.py": {"socket"},  # Hypercorn serves real sockets
    "console/logins.py": {"secrets"},
    "console/password_check.py": {"secrets"},
    "cli": {"os", "subprocess", "shutil", "tempfile"},
    "processes": {"os", "subprocess"},
    "new_cluster": {"os", "tempfile"},
    "upkeep": {"os", "shutil", "subprocess"},
    "store_ops": {"os", "shutil"},
}
LAB_ALLOWED = {
    "campaign.py": {"time"},
    "reports/speed.py": {"time"},
    "mixed/__main__.py": {"os"},
    "mixed/search.py": {"time", "resource"},
    "reports/records.py": {"subprocess"},
}
"""These modules of the laboratory start, measure or record its searches. All of its modules may import `random`, for seeded generators."""
OF_NAMED_TUPLES = {"_replace", "_asdict", "_fields", "_make"}
"""These are public, despite their underscore."""
OWN_MEMBERS = {"testing/nodes.py": {"cluster._nodes"}}
"""Private members of a file's own classes that have the name of one of the client's."""
FUNCTION_LINES_MAX = 75
Rule = Callable[[list[Source]], Iterator[str]]


@pytest.fixture(scope="module")
def sources() -> list[Source]:
    return read("src", "specs", "lab", "tests", "benchmarks", "docs", "integrations", "examples")


def under(sources: list[Source], *folders: str) -> list[Source]:
    return [source for source in sources if source.path.startswith(folders)]


def imports_of(source: Source, banned: set[str]) -> list[str]:
    """One violation for each import from these modules or packages."""
    prefixes = tuple(f"{name}." for name in banned)
    return [f"{source.path} imports {name}" for name in source.imports if f"{name}.".startswith(prefixes)]


# --- the rules


def no_circle_of_files_or_folders(sources: list[Source]) -> Iterator[str]:
    """At each depth, the files and folders of that depth import each other in one direction."""
    sources = under(sources, "src", "specs", "lab", "integrations")
    for depth in range(max(source.module.count(".") for source in sources), 0, -1):
        if found := circle(import_graph(sources, lambda source, depth=depth: ".".join(source.module.split(".")[: depth + 1]))):
            yield found
            return


def imports_follow_the_arrows(sources: list[Source]) -> Iterator[str]:
    for source, target in import_edges(under(sources, "src")):
        if target.room not in {source.room, *ARROWS.get(source.room, ())}:
            yield f"{source.path}: {source.room} must not use {target.room}"


def the_product_never_imports_the_lab(sources: list[Source]) -> Iterator[str]:
    for source in under(sources, "src", "specs"):
        yield from imports_of(source, {"trmq_lab"})


def the_core_never_waits(sources: list[Source]) -> Iterator[str]:
    """`host.py` is exempt: its protocols name async methods."""
    for source in under(sources, "src"):
        if source.room not in SHELL_ROOMS | {"host"} and source.name not in SHELL_MODULES:
            yield from imports_of(source, {"trio", "asyncio", "concurrent", "trmq.remoting", *(f"trmq.runtime.{name}" for name in WAITING)})
            yield from (f"{source.path}:{node.lineno} is async" for node in source.nodes if isinstance(node, ast.AsyncFunctionDef))


def only_the_real_host_touches_the_machine(sources: list[Source]) -> Iterator[str]:
    for source in under(sources, "src"):
        yield from imports_of(source, MACHINE - MACHINE_ALLOWED.get(source.name, MACHINE_ALLOWED.get(source.room, set())))
    for source in under(sources, "lab"):
        yield from imports_of(source, MACHINE - {"random", *LAB_ALLOWED.get(source.name, ())})


def the_event_simulator_uses_public_names_and_no_trio(sources: list[Source]) -> Iterator[str]:
    for source in under(sources, "lab/trmq_lab/event_sim"):
        yield from imports_of(source, {"trio"})
        product = [name for name in source.imports if name.startswith("trmq.")]
        yield from (f"{source.path} imports {name}" for name in product if "._" in name)
        owners = {name.rpartition(".")[2] for name in product}
        for node in source.nodes:
            if isinstance(node, ast.Attribute) and re.match("_[^_]", node.attr) and ast.unparse(node.value) in owners:
                yield f"{source.path}:{node.lineno} uses {ast.unparse(node)}"


def the_event_simulator_drives_modules_without_trio(sources: list[Source]) -> Iterator[str]:
    """Some of them lie in shell rooms, or are coroutines. `host.py` is exempt: its protocols name Trio's stream types."""
    for source, target in import_edges(under(sources, "src", "lab/trmq_lab/event_sim")):
        if source.path.startswith("lab") and target.room != "host":
            yield from imports_of(target, {"trio", "trmq.runtime.signals", "trmq.runtime.watermark", "trmq.runtime.nursery"})


def is_private(name: str) -> bool:
    return name.startswith("_") and not name.startswith("__")


def private_members(sources: list[Source]) -> set[str]:
    """The private names that these files define: functions, classes, fields, variables and attributes."""
    names = set()
    for source in sources:
        for node in source.nodes:
            match node:
                case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name) | ast.ClassDef(name=name):
                    names.add(name)
                case ast.Attribute(attr=name, ctx=ast.Store()) | ast.Name(id=name, ctx=ast.Store()):
                    names.add(name)
    return set(filter(is_private, names))


def only_the_client_touches_its_private_members(sources: list[Source]) -> Iterator[str]:
    """It sees no types, so it goes by the members' names, in each room that can get a client. `faces/` is a part of the client."""
    members = private_members(under(sources, "src/trmq/client/")) - OF_NAMED_TUPLES
    for source in under(sources, "src"):
        if source.room in ("client", "faces") or not ARROWS.get(source.room, set()) & {"client", "entry", "testing"}:
            continue
        for name in source.imports:
            if name.startswith("trmq.client.") and any(map(is_private, name.split("."))):
                yield f"{source.path} imports {name}: use client/internals.py"
        for node in source.nodes:
            match node:
                case (
                    ast.Attribute(value=owner, attr=name)
                    | ast.Call(func=ast.Name(id="getattr" | "setattr"), args=[owner, ast.Constant(value=name), *_])
                ) if name in members and ast.unparse(owner) not in ("self", "cls", "super()"):
                    use = f"{ast.unparse(owner)}.{name}"
                    if use not in OWN_MEMBERS.get(source.name, ()):
                        yield f"{source.path}:{node.lineno} uses {use}: use client/internals.py"


def nothing_imports_a_test_file(sources: list[Source]) -> Iterator[str]:
    for source in under(sources, "tests", "benchmarks"):
        if not re.search(r"test_(?<!def test_)", source.text):  # parsing all tests takes seconds
            continue
        for name in source.imports:
            if any(part.startswith("test_") for part in name.split(".")):
                yield f"{source.path} imports {name}: move what they share into a plain module"


def no_benchmark_imports_a_program(sources: list[Source]) -> Iterator[str]:
    benchmarks = under(sources, "benchmarks")
    programs = {source.module for source in benchmarks if not source.path.startswith("benchmarks/shared/")}
    for source in benchmarks:
        yield from (f"{violation}: move that into shared/" for violation in imports_of(source, programs))


def functions_are_short(sources: list[Source]) -> Iterator[str]:
    """Docstrings, comments and empty lines do not count, so an explanation never makes a function too long."""
    for source in under(sources, "src", "specs", "lab"):
        for node in source.nodes:
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
                code = node.body[1:] if ast.get_docstring(node) else node.body
                numbers = {part.lineno for statement in code for part in ast.walk(statement) if hasattr(part, "lineno")}
                lines = len(numbers) + 1  # the signature counts as one line
                if lines > FUNCTION_LINES_MAX:
                    yield f"{source.path}: {node.name} has {lines} lines (limit {FUNCTION_LINES_MAX})"


def an_assignment_has_one_value(sources: list[Source]) -> Iterator[str]:
    """A swap may have two."""
    for source in under(sources, "src", "specs", "lab"):
        for node in source.nodes:
            match node:
                case ast.Assign(targets=[ast.Tuple(elts=targets)], value=ast.Tuple(elts=values)) if len(targets) == len(values):
                    is_swap = sorted(map(ast.unparse, targets)) == sorted(map(ast.unparse, values))
                    if not is_swap:
                        yield f"{source.path}:{node.lineno} assigns {len(values)} values: give each a statement of its own"


def is_condition(node: ast.AST) -> bool:
    match node:
        case ast.Compare() | ast.UnaryOp(op=ast.Not()) | ast.Call(func=ast.Name(id="bool" | "isinstance")):
            return True
        case ast.BoolOp(values=values):
            return all(map(is_condition, values))
    return False


def no_arithmetic_on_conditions(sources: list[Source]) -> Iterator[str]:
    """It sees no types, so it misses a variable that holds a boolean."""
    for source in under(sources, "src", "specs"):
        for node in source.nodes:
            if isinstance(node, ast.BinOp | ast.AugAssign) and isinstance(node.op, ast.Add | ast.Sub | ast.Mult):
                operands = (node.left, node.right) if isinstance(node, ast.BinOp) else (node.value,)
                if any(map(is_condition, operands)):
                    yield f"{source.path}:{node.lineno} calculates with a condition: use `if`"


def the_architecture_page_names_every_room(sources: list[Source]) -> Iterator[str]:
    page = (ROOT / "docs/internals/architecture.md").read_text()
    for room in sorted({source.room for source in under(sources, "src")} - {"__init__", "__main__"}):
        if not re.search(rf"`(trmq[./]|common/|runtime/|cluster_ops/)?{room}(/|\.py)?`", page):
            yield f"docs/internals/architecture.md does not name `{room}`"


def the_store_page_names_every_file_of_our_own(sources: list[Source]) -> Iterator[str]:
    page = (ROOT / "docs/internals/store.md").read_text()
    for source in under(sources, "src/trmq/log/", "src/trmq/broker/", "src/trmq/replica/", "src/trmq/config/"):
        for text in [node.value for node in source.nodes if isinstance(node, ast.Constant) and isinstance(node.value, str)]:
            if (found := re.match(r"trmq/[a-z-]+(\.json|\.new)?", text)) and f"`{found[0]}" not in page:
                yield f"{source.path}: docs/internals/store.md does not name {found[0]}"


# --- the tests

A, B, SIM = "src/trmq/log/a.py", "src/trmq/log/b.py", "lab/trmq_lab/event_sim/a.py"
CLIENT = {"src/trmq/client/a.py": "class A:\n def _ask(self):\n  self._instance = other._instance"}
TOOL = "src/trmq/cluster_ops/survey/a.py"
RULES: dict[Rule, dict[str, dict[str, str]]] = {
    no_circle_of_files_or_folders: {
        "p -> p.a -> p": {"lab/p/__init__.py": "import_module('.a', __name__)", "lab/p/a.py": "import p"},
        "trmq.log.a -> trmq.log.b -> trmq.log.a": {A: "if TYPE_CHECKING:\n from .b import B", B: "def f():\n from . import a"},
        "trmq.log.a -> trmq.log -> trmq.log.a": {A: "from trmq.log import X", "src/trmq/log/__init__.py": "from .a import Y"},
        "p.r -> p.c -> p.r": {"lab/p/r/a.py": "from .. import c", "lab/p/c.py": "import p.r.b", "lab/p/r/b.py": ""},
        "p.q.r -> p.q.c -> p.q.r": {"lab/p/q/r/a.py": "from .. import c", "lab/p/q/c.py": "import p.q.r.b", "lab/p/q/r/b.py": ""},
    },
    imports_follow_the_arrows: {
        "log must not use broker": {A: "from ..broker.c import C", "src/trmq/broker/c.py": ""},
        "survey must not use moving": {TOOL: "from ..moving.c import C", "src/trmq/cluster_ops/moving/c.py": ""},
    },
    the_product_never_imports_the_lab: {"imports trmq_lab": {A: "def f():\n import trmq_lab"}},
    the_core_never_waits: {"is async": {A: "async def f(): ..."}, "imports trmq.runtime.signals": {A: "from trmq.runtime import signals"}},
    only_the_real_host_touches_the_machine: {"imports os": {A: "import os"}, "imports time": {SIM: "import random, time"}},
    the_event_simulator_uses_public_names_and_no_trio: {
        "imports trio": {SIM: "from trio import sleep"},
        "imports trmq.log.a._X": {SIM: "from trmq.log.a import _X"},
        "uses a._f": {SIM: "from trmq.log import a\na._f()"},
    },
    the_event_simulator_drives_modules_without_trio: {"a.py imports trio": {SIM: "import trmq.log.a", A: "import trio", B: "import trio"}},
    only_the_client_touches_its_private_members: {
        "a.py:2 uses mq.admin._instance": CLIENT | {TOOL: "self._instance = row._replace()\nmq.admin._instance.host"},
        "uses self._mq._ask": CLIENT | {"src/trmq/cli/a.py": "self._mq._ask()", "src/trmq/faces/a.py": "mq._ask()"},
        "uses mq._instance": CLIENT | {TOOL: "getattr(mq, '_instance', None)"},
        "imports trmq.client.a._some": {TOOL: "from trmq.client.a import _some"},
    },
    nothing_imports_a_test_file: {
        "imports p.test_b.helper": {"tests/p/test_a.py": "from p.test_b import helper"},
        "imports p.test_b": {"tests/p/rig.py": "from . import test_b"},
    },
    no_benchmark_imports_a_program: {"imports b.f": {"benchmarks/a.py": "from b import f\nimport shared.c", "benchmarks/b.py": ""}},
    functions_are_short: {"f has 76": {A: "def f():\n" + " x\n" * 75}},
    an_assignment_has_one_value: {"a.py:2 assigns 2": {A: "a, b = b, a\na, b = b, 0\na, b = pair"}},
    no_arithmetic_on_conditions: {"a.py:1": {A: "count += a > b"}, "b.py:2": {B: "a |= b > c\nsize = a * (not b)"}},
    the_architecture_page_names_every_room: {"`attic`": {"src/trmq/attic/a.py": ""}},
    the_store_page_names_every_file_of_our_own: {"trmq/attic": {A: "PATH = 'trmq/attic'"}},
}
"""Each rule with its planted violations: a part of the expected message -> the files that cause it."""


@pytest.mark.parametrize("rule", RULES)
def test_the_repository_obeys(rule: Rule, sources: list[Source]) -> None:
    if violations := sorted(set(rule(sources))):
        pytest.fail("\n".join(violations), pytrace=False)


@pytest.mark.parametrize("rule", RULES)
def test_a_planted_violation_is_found(rule: Rule) -> None:
    for expected, files in RULES[rule].items():
        (violation,) = rule([Source(path, text) for path, text in files.items()])
        assert expected in violation


def test_the_arrows_have_no_circle() -> None:
    assert circle(ARROWS) is None
    assert circle(ARROWS | {"errors": {"broker"}}) is not None


def test_the_tables_match_the_files(sources: list[Source]) -> None:
    product = under(sources, "src")
    rooms, names = {source.room for source in product}, {source.name for source in product}
    assert set(ARROWS) == rooms, "ARROWS needs exactly one line for each room"
    assert not SHELL_ROOMS.union(*ARROWS.values()) - rooms
    assert not (SHELL_MODULES | set(MACHINE_ALLOWED) | set(OWN_MEMBERS)) - rooms - names
    assert not LAB_ALLOWED.keys() - {source.name for source in under(sources, "lab")}
