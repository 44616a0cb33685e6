"""The documentation works: the examples of docstrings and of the tutorial run, the translations have the same code, and the site builds."""

from __future__ import annotations

import ast
import doctest
import importlib
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
import trio

import trmq
import trmq.testing

ROOT = Path(__file__).parent.parent
SOURCE, DOCS = ROOT / "src", ROOT / "docs"
BLOCK = re.compile(r"(?ms)^```(.*?)\n(.*?)^```")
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


@pytest.mark.slow
@pytest.mark.parametrize("module", modules_with_examples())
def test_the_examples_of_docstrings_print_what_they_say(module: str) -> None:
    tests = [test for test in doctest.DocTestFinder().find(importlib.import_module(module), globs={}) if test.examples]
    assert tests, "doctest does not find the example"
    for test in tests:
        with trmq.testing.broker() as broker:
            test.globs |= {"trio": trio, "trmq": trmq, "namesrv": broker.namesrv, "__name__": "__main__"}
            report: list[str] = []
            doctest.DocTestRunner(verbose=False).run(test, out=report.append)
            assert not report, "".join(report)


def public_methods() -> list[tuple[str, str]]:
    """The stub of `trmq.sync` lists the methods that are meant for users. Only that face has `close`."""
    classes = [node for node in ast.parse((SOURCE / "trmq" / "sync.pyi").read_text()).body if isinstance(node, ast.ClassDef)]
    found = {(kind.name, node.name) for kind in classes for node in kind.body if isinstance(node, ast.FunctionDef)}
    return sorted((kind, name) for kind, name in found if not name.startswith("_") and name != "close")


def test_every_public_method_has_a_docstring_and_is_in_the_reference() -> None:
    from trmq.client.admin import Admin

    pages = "".join(path.read_text() for path in sorted((DOCS / "api").glob("*.md")))
    listed = {kind: names.split(", ") for kind, names in re.findall(r"::: \S+\.(\w+)\n +options:\n +members: \[(.*)\]", pages)}
    methods = public_methods()
    assert [(kind, name) for kind, name in methods if not getattr(getattr(trmq, kind, Admin), name).__doc__] == []
    assert [(kind, name) for kind, name in methods if name not in listed[kind]] == []
    assert [name for name in trmq.__all__ if not re.search(rf"::: \S+\.{name}\n", pages)] == []


@pytest.mark.slow
def test_the_programs_of_the_tutorial_print_what_it_shows(tmp_path: Path) -> None:
    blocks = BLOCK.findall((DOCS / "tutorial.md").read_text())
    programs = [(kind.split('"')[1], code, blocks[at + 1 :]) for at, (kind, code) in enumerate(blocks) if kind.startswith("python")]
    environment = dict(os.environ, PYTHONPATH=str(SOURCE), PYTEST_DISABLE_PLUGIN_AUTOLOAD="1")
    assert len(programs) == 5
    with trmq.testing.broker() as broker:
        for name, code, later in programs:
            (tmp_path / name).write_text(code.replace("127.0.0.1:9876", broker.namesrv).replace("timeout=2", "timeout=5"))
            runner = ["-m", "pytest", "-p", "trmq.pytest_plugin"] if name.startswith("test_") else []
            done = subprocess.run([sys.executable, *runner, name], cwd=tmp_path, env=environment, capture_output=True, text=True)
            assert done.returncode == 0, done.stdout + done.stderr
            assert runner or (done.stdout, done.stderr) == (later[0][1], "")


@pytest.mark.parametrize(("english", "chinese"), [("README.md", "README.zh.md"), ("docs/tutorial.md", "docs/zh/tutorial.md")])
def test_a_translation_has_the_code_the_sections_and_the_figures_of_its_original(english: str, chinese: str) -> None:
    def outline(name: str) -> object:
        text = (ROOT / name).read_text(encoding="utf-8")
        prose = BLOCK.sub("", text)
        return BLOCK.findall(text), re.findall(r"(?m)^(#+|\*|\|) ", prose), sorted(re.findall(r"\d+(?:[.,]\d+)+", prose))

    assert outline(chinese) == outline(english)


@pytest.mark.slow
def test_the_site_builds_without_a_warning_and_without_the_network(tmp_path: Path) -> None:
    done = subprocess.run([sys.executable, "-c", OFFLINE, "build", "-d", str(tmp_path)], cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert "Send one message and wait" in (tmp_path / "api" / "send.html").read_text(encoding="utf-8")
    home = (tmp_path / "index.html").read_text(encoding="utf-8")
    assert 'href="tutorial.html"' in home
    assert not re.search(r'<(?:script|link|img)[^>]* (?:src|href)="(?:https?:)?//', home)
