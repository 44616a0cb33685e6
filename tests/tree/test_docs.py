"""The documentation works: the examples of docstrings and of the tutorial run, and the site builds."""

from __future__ import annotations

import ast
import doctest
import importlib
import os
import re
import subprocess
import sys
from collections.abc import Callable
from functools import cache, partial, wraps
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Any

import pytest
import trio

import trmq
import trmq.sync
import trmq.testing
from process.server import Server
from support.manual_pages import written_pages
from support.source_tree import ROOT
from support.waiting import wait_until
from trmq.client.admin.access import Access
from trmq.client.admin.admin import Admin
from trmq.client.admin.elections import Elections
from trmq.client.admin.sites import Sites

SOURCE, DOCS = ROOT / "src", ROOT / "docs"
BLOCK = re.compile(r"(?ms)^```(.*?)\n(.*?)^```")
FEW_OPEN_FILES = ["sh", "-c", 'ulimit -n 256 && exec "$@"', "sh"]
OFFLINE = """
import sys
from mkdocs.__main__ import cli

def refuse(event, arguments):
    assert event not in ("socket.connect", "socket.getaddrinfo"), f"the build uses the network: {arguments}"

sys.addaudithook(refuse)
cli()
"""


def modules_with_examples() -> list[str]:
    """Importing trio_asyncio would patch asyncio for all other tests, so `faces/` runs that module's example in another process."""
    paths = [path for path in sorted(SOURCE.rglob("*.py")) if ">>> " in path.read_text() and path.stem != "trio_asyncio"]
    return [".".join(path.relative_to(SOURCE).with_suffix("").parts).removesuffix(".__init__") for path in paths]


def public_methods() -> list[tuple[str, str]]:
    """The stub of `trmq.sync` lists the methods that are meant for users. Only that face has `close`."""
    classes = [node for node in ast.parse((SOURCE / "trmq" / "sync.pyi").read_text()).body if isinstance(node, ast.ClassDef)]
    found = {(kind.name, node.name) for kind in classes for node in kind.body if isinstance(node, ast.FunctionDef)}
    return sorted((kind, name) for kind, name in found if not name.startswith("_") and name != "close")


def class_named(name: str) -> type:
    return {"Access": Access}.get(name) or getattr(trmq, name, Admin)


def public_calls() -> dict[str, list[tuple[object, str]]]:
    """For each module, the public calls that it defines: each as its owner and its name. A property counts as a call."""
    exported = [(name, getattr(trmq.testing, name)) for name in trmq.testing.__all__]
    methods = [(class_named(kind), name) for kind, name in public_methods()]
    for kind in [Elections, Sites, *(each for _, each in exported if isinstance(each, type))]:
        methods += [(kind, name) for name, each in vars(kind).items() if name[0] != "_" and (callable(each) or isinstance(each, property))]
    found: dict[str, list[tuple[object, str]]] = {}
    for kind, name in methods:
        owner = next(base for base in kind.__mro__ if name in vars(base))
        found.setdefault(owner.__module__, []).append((owner, name))
    for name, each in [*exported, ("connect", trmq.connect), ("make_converter", trmq.make_converter)]:
        if not isinstance(each, type):
            found.setdefault(each.__module__, []).append((trmq.testing if name in trmq.testing.__all__ else trmq, name))
    return found


def watched(call: Any, note: Callable[[], object]) -> Any:
    """`call`, which also runs `note` when an example calls it directly. The calls that the product makes do not count."""
    if isinstance(call, property):
        return property(watched(call.fget, note))

    @wraps(call)
    def watching(*args: object, **options: object) -> object:
        if sys._getframe(1).f_code.co_filename.startswith("<doctest "):
            note()
        return call(*args, **options)

    return watching


@cache
def run_examples(module: str) -> tuple[str, list[str]]:
    """Doctest's report of failures, and the module's public calls that its examples did not make. An override counts for its base."""
    tests = [test for test in doctest.DocTestFinder().find(importlib.import_module(module), globs={}) if test.examples]
    report = [] if tests else ["doctest finds no example"]
    calls = public_calls().get(module, [])
    uncalled = set(calls)
    with pytest.MonkeyPatch.context() as patch:
        for owner, name in calls:
            same = [(base, name) for base in (owner.__mro__ if isinstance(owner, type) else [owner])]
            patch.setattr(owner, name, watched(getattr(owner, name), partial(uncalled.difference_update, same)))
        for test in tests:
            with trmq.testing.broker() as broker:
                test.globs |= {"trio": trio, "trmq": trmq, "namesrv": broker.namesrv, "__name__": "__main__"}
                doctest.DocTestRunner(verbose=False).run(test, out=report.append)
    return "".join(report), sorted(f"{owner.__name__}.{name}" for owner, name in uncalled)


@pytest.mark.slow
@pytest.mark.parametrize("module", modules_with_examples())
def test_the_examples_of_docstrings_print_what_they_say(module: str) -> None:
    report, _ = run_examples(module)
    assert not report, report


@pytest.mark.slow
@pytest.mark.parametrize("module", sorted(public_calls()))
def test_every_public_method_is_called_in_an_example_of_its_module(module: str) -> None:
    _, uncalled = run_examples(module)
    assert uncalled == []


def test_every_public_method_has_a_docstring_and_is_in_the_reference() -> None:
    pages = "".join(path.read_text() for path in sorted((DOCS / "api").glob("*.md")))
    listed = {kind: names.split(", ") for kind, names in re.findall(r"::: \S+\.(\w+)\n +options:\n +members: \[(.*)\]", pages)}
    methods = public_methods()
    assert [(kind, name) for kind, name in methods if not getattr(class_named(kind), name).__doc__] == []
    assert [(kind, name) for kind, name in methods if name not in listed[kind]] == []
    assert [name for name in trmq.__all__ if not re.search(rf"::: \S+\.{name}\n", pages)] == []


@pytest.mark.slow
def test_the_programs_of_the_tutorial_print_what_it_shows_with_256_open_files(tmp_path: Path, request: pytest.FixtureRequest) -> None:
    blocks = BLOCK.findall((DOCS / "learn/tutorial.md").read_text())
    programs = [(kind.split('"')[1], code, blocks[at + 1 :]) for at, (kind, code) in enumerate(blocks) if kind.startswith("python")]
    environment = dict(os.environ, PYTHONPATH=str(SOURCE), PYTEST_DISABLE_PLUGIN_AUTOLOAD="1")
    assert len(programs) == 5
    broker = Server(tmp_path / "broker").start(under=FEW_OPEN_FILES)
    request.addfinalizer(broker.end)
    with trmq.sync.connect(broker.name_server) as mq:
        for name, code, later in programs:
            (tmp_path / name).write_text(code.replace("127.0.0.1:9876", broker.name_server).replace("timeout=2", "timeout=5"))
            runner = ["-m", "pytest", "-p", "trmq.pytest_plugin"] if name.startswith("test_") else []
            program = [*FEW_OPEN_FILES, sys.executable, *runner, name]
            done = subprocess.run(program, cwd=tmp_path, env=environment, capture_output=True, text=True)
            assert done.returncode == 0, done.stdout + done.stderr
            assert runner or (done.stdout, done.stderr) == (later[0][1], "")
            wait_until(lambda: "orders" in mq.admin.topics(), "the topic of the first send has a route")


def programs_of_the_manual() -> list[Any]:
    """Each block of Python with a title, and the block of text that follows it at once. The tutorial has its own test."""
    found = []
    for page in sorted(set(DOCS.rglob("*.md")) - set(DOCS.rglob("tutorial.md"))):
        blocks = [*BLOCK.findall(page.read_text()), ("", "")]
        for (kind, code), (next_kind, shown) in pairwise(blocks):
            if title := re.fullmatch(r'python title="(\w+\.py)"', kind):
                found.append(pytest.param(code, shown if next_kind == "text" else "", id=f"{page.stem}-{title[1]}"))
    return found


@pytest.mark.slow
@pytest.mark.parametrize(("code", "shown"), programs_of_the_manual())
def test_a_program_of_the_manual_prints_what_the_page_shows(code: str, shown: str, tmp_path: Path) -> None:
    settings = dict(pair.split("=", 1) for line in re.findall(r"(?m)^# The broker needs: (.*)", code) for pair in line.split())
    with trmq.testing.broker(**settings) as broker:
        program = [sys.executable, "-c", code.replace("127.0.0.1:9876", broker.namesrv)]
        environment = dict(os.environ, PYTHONPATH=str(SOURCE), HOME=str(tmp_path))
        done = subprocess.run(program, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=120)
    assert (done.returncode, done.stdout) == (0, shown), done.stderr


@pytest.mark.slow
def test_the_site_builds_without_a_warning_and_without_the_network(tmp_path: Path) -> None:
    done = subprocess.run([sys.executable, "-c", OFFLINE, "build", "-d", str(tmp_path)], cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert "Send one message and wait" in (tmp_path / "api" / "send.html").read_text(encoding="utf-8")
    quoted = [page.name for page in (tmp_path / "api").glob("*.html") if "<blockquote>" in page.read_text(encoding="utf-8")]
    assert quoted == [], "an example is shown as a quotation, and not as code"
    home = (tmp_path / "index.html").read_text(encoding="utf-8")
    assert 'href="learn/tutorial.html"' in home
    for page, other in ("learn/concepts.html", "../zh/learn/concepts.html"), ("zh/learn/concepts.html", "../../learn/concepts.html"):
        assert f'class="language" href="{other}"' in (tmp_path / page).read_text(encoding="utf-8"), "the switch of languages"
    assert not re.search(r'<(?:script|link|img)[^>]* (?:src|href)="(?:https?:)?//', home)


def test_each_task_is_in_the_index_and_is_short_and_needs_no_page_of_the_internals() -> None:
    tasks = {page.name: page.read_text(encoding="utf-8") for page in sorted((DOCS / "tasks").glob("*.md"))}
    index = tasks.pop("README.md")
    words = {name: len(text.split()) for name, text in tasks.items()}
    assert [name for name in tasks if f"]({name})" not in index] == []
    assert [name for name, text in tasks.items() if re.search(r"\]\([^)]*\binternals/", text)] == []
    assert {name: count for name, count in words.items() if count > 1500} == {}
    assert median(words.values()) < 800


def test_examples_name_only_loopback_addresses_and_install_from_the_clone() -> None:
    pages = [*ROOT.glob("README*.md"), *written_pages()]
    pages += [*ROOT.glob("examples/*.md"), *ROOT.glob("integrations/*/README.md")]
    pages += [source for package in ("cli", "cluster_ops", "store_ops") for source in SOURCE.glob(f"trmq/{package}/**/*.py")]
    elsewhere = re.compile(r"(?<![\d.])(?!127\.|0\.0\.0\.0)\d{1,3}(?:\.\d{1,3}){3}(?!\.?\d|\.Final)")  # "Final" ends a version
    from_an_index = re.compile(r"pip install[^`\n]*? ['\"]?(?:\w+-)?trmq(?![\w,\[\]]* @ git\+)(?:\[|['\"]?(?:\s|`|$))", re.MULTILINE)
    assert [(page.name, found) for page in pages for found in elsewhere.findall(page.read_text())] == []
    assert [page.name for page in [*pages, *SOURCE.rglob("*.py")] if from_an_index.search(page.read_text())] == []


@pytest.mark.parametrize(("name", "tested"), [("NoteTable", "tables/notes.py"), ("Slow", "features/test_new_feature.py")])
def test_the_page_for_new_features_shows_the_tested_examples(name: str, tested: str) -> None:
    (shown,) = [code for _, code in BLOCK.findall((DOCS / "internals/adding-a-feature.md").read_text()) if f"class {name}(" in code]
    assert shown in (ROOT / "tests" / "simulated" / "broker" / tested).read_text()
