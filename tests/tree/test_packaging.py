"""The wheels that users install: their content, their requirements, and the commands that work without extras."""

import os
import re
import shlex
import subprocess
import sys
import sysconfig
import tarfile
import tomllib
import zipfile
from importlib.metadata import Distribution
from pathlib import Path
from unittest import mock
from urllib.request import ProxyHandler, build_opener

import pytest
from hatchling.builders.sdist import SdistBuilder
from hatchling.builders.wheel import WheelBuilder
from packaging.requirements import Requirement

import trmq.testing
from process.server import SMALL_STORE_ENV, Finished
from support.crate import CRATE, need_cargo
from support.source_tree import ROOT
from trmq.cli.base.commands import NOUNS, VERBS
from trmq.cli.servers.server_options import SERVERS
from trmq.common.installation import VERSION

pytestmark = pytest.mark.slow

ENV = SMALL_STORE_ENV | {"TRMQ_PURE_PYTHON": ""}
OPTIONAL = ("cyclopts", "rich", "trmq_lab")
MAIN = "from trmq.cli import main; main()"
CLIENT = """
import asyncio, trmq.aio

async def main():
    async with trmq.aio.connect(sys.argv[1]) as mq, mq.producer() as producer:
        print((await producer.send("orders", b"hello")).status.name)

asyncio.run(main())
print("the kernel is loaded:", "trmq._kernel" in sys.modules)
"""
TRACING = """
import trmq.sync
with trmq.sync.connect("127.0.0.1:1", tracing=True):
    pass
"""
UNPACK = "import trmq.message as m, trmq.client.values.packing as p; p.decompress(b'x', m.COMPRESSED | m.COMPRESSION_{})"
USES = {
    "cli": ("cyclopts", MAIN, "topic list"),
    "acl": ("cryptography", "import trmq.broker.services.access.seal", ""),
    "grpc": ("ngh2", MAIN, "serve --grpc-port 0 --store {}"),
    "metrics": ("prometheus_client", MAIN, "serve --metrics-port 0 --store {}"),
    "otlp": ("grpc", "import trmq.metrics; sys.exit(trmq.metrics.missing_extra('otlp'))", ""),
    "console": ("hypercorn", MAIN, "console"),
    "lz4": ("lz4", UNPACK.format("LZ4"), ""),
    "zstd": ("backports compression", UNPACK.format("ZSTD"), ""),
    "yaml": ("yaml", MAIN, "user convert plain_acl.yml --passwords {}"),
    "otel": ("opentelemetry", TRACING, ""),
    "trio-asyncio": ("trio_asyncio", "import trmq.trio_asyncio", ""),
}
"""Extra -> the modules that are taken away, and a program with its arguments that then fails."""
FOR_LIBRARY_USERS = {"otel", "trio-asyncio"}


def unpacked_sdist(project: Path, folder: Path) -> Path:
    (sdist,) = SdistBuilder(str(project)).build(directory=str(folder))
    with tarfile.open(sdist) as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)
        archive.extractall(folder)
    return Path(sdist.removesuffix(".tar.gz"))


def unpacked_wheel(sources: Path, folder: Path, version: str = "standard", **variables: str) -> Path:
    """Build the wheel with these environment variables, and unpack it. Returns the folder that stands for site-packages."""
    with mock.patch.dict(os.environ, {"TRMQ_BUILD_KERNEL": "", "CARGO_TARGET_DIR": str(CRATE / "target"), **variables}):
        (wheel,) = WheelBuilder(str(sources)).build(directory=str(folder), versions=[version])
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(folder / "site")
    return folder / "site"


def install(project: Path, folder: Path, **variables: str) -> Path:
    return unpacked_wheel(unpacked_sdist(project, folder), folder, **variables)


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The pure wheel, from a machine without cargo."""
    return install(ROOT, tmp_path_factory.mktemp("wheel"), PATH="")


@pytest.fixture(scope="module")
def compiled_site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    need_cargo()
    return install(ROOT, tmp_path_factory.mktemp("wheel"), TRMQ_BUILD_KERNEL="always")


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    return unpacked_sdist(ROOT, tmp_path)


def metadata(site: Path) -> Distribution:
    return Distribution.at(next(site.glob("*.dist-info")))


def packages_of(site: Path, extra: str) -> set[str]:
    """What pip installs for this extra, on this Python or on an older one."""
    required = [Requirement(line) for line in metadata(site).requires]
    here = {"extra": extra, "python_version": "3.11"}
    return {f"{each.name}{each.specifier}" for each in required if each.marker and each.marker.evaluate(here)}


def command_in(text: str) -> str:
    return re.findall(r"needs the extra \[[\w-]+\]: run `(.*?)`", text)[-1]


def top_level(site: Path) -> set[str]:
    return {path.name for path in site.iterdir() if path.suffix != ".dist-info"}


def python(site: Path, code: str, *words: str, missing: tuple[str, ...] = OPTIONAL) -> list[str]:
    """A command line that runs `code` with the wheel. Importing one of the `missing` packages fails."""
    prelude = f"import sys; sys.path.insert(0, {str(site)!r}); sys.modules.update(dict.fromkeys({missing}))"
    return [sys.executable, "-c", f"{prelude}\n{code}", *words]


def run(command: list[str], **variables: str) -> Finished:
    done = subprocess.run(command, capture_output=True, text=True, env=ENV | variables, timeout=60)
    return Finished(done.returncode, done.stdout, done.stderr)


def path_of(site: Path, **variables: str) -> str:
    """What `trmq --version` says about the kernel."""
    done = run(python(site, MAIN, "--version"), **variables)
    assert (done.code, done.err) == (0, "")
    return done.out.strip().partition(", ")[2]


def kernel_files(folder: Path) -> set[str]:
    return {path.name for path in folder.rglob("_kernel*")} - {"_kernel.pyi"}


def test_with_cargo_the_wheel_has_the_kernel_for_every_python_of_its_platform(compiled_site: Path) -> None:
    assert re.search(r"Root-Is-Purelib: false\nTag: cp311-abi3-(?!any)", metadata(compiled_site).read_text("WHEEL"))
    assert top_level(compiled_site) == {"trmq", "trmq_specs"}
    assert path_of(compiled_site) == "Rust extension"
    assert path_of(compiled_site, TRMQ_PURE_PYTHON="1").startswith("pure Python (TRMQ_PURE_PYTHON is set")


@pytest.mark.skipif(sys.platform != "linux", reason="manylinux is for Linux")
def test_auditwheel_makes_it_a_manylinux_wheel_whose_kernel_runs(compiled_site: Path, tmp_path: Path) -> None:
    (wheel,) = compiled_site.parent.glob("*.whl")
    repair = [sys.executable, "-m", "auditwheel", "repair", "--wheel-dir", str(tmp_path), str(wheel)]
    done = run(repair, PATH=os.pathsep.join([sysconfig.get_path("scripts"), os.environ["PATH"]]))
    assert done.code == 0, done.err
    (repaired,) = tmp_path.glob(f"trmq-{VERSION}-cp311-abi3-manylinux*.whl")
    with zipfile.ZipFile(repaired) as archive:
        archive.extractall(tmp_path / "site")
    assert top_level(tmp_path / "site") == {"trmq", "trmq_specs"}, "the kernel needs no library that must be bundled"
    assert path_of(tmp_path / "site") == "Rust extension"


def test_without_cargo_the_wheel_is_pure_and_says_what_to_do(site: Path) -> None:
    assert "Root-Is-Purelib: true\nTag: py3-none-any" in metadata(site).read_text("WHEEL")
    assert re.fullmatch(r"pure Python \(installed without cargo: install Rust 1\.\d+ or newer, then trmq again\)", path_of(site))


@pytest.mark.parametrize(
    ("script", "cause"),
    [("echo cargo 1.63.0", "installed with cargo 1.63"), ("echo cargo 1.999.0; test $1 = --version", "cargo could not build")],
    ids=["old", "failing"],
)
def test_a_cargo_that_cannot_build_is_an_error_only_on_request(checkout: Path, tmp_path: Path, script: str, cause: str) -> None:
    (tmp_path / "cargo").write_text(f"#!/bin/sh\n{script}\n")
    (tmp_path / "cargo").chmod(0o755)
    assert path_of(unpacked_wheel(checkout, tmp_path, PATH=str(tmp_path))).startswith(f"pure Python ({cause}")
    with pytest.raises(Exception, match=f"TRMQ_BUILD_KERNEL=always, but {cause}"):
        unpacked_wheel(checkout, tmp_path, PATH=str(tmp_path), TRMQ_BUILD_KERNEL="always")


def test_what_an_earlier_build_left_is_in_no_sdist_and_no_pure_wheel(checkout: Path, tmp_path: Path) -> None:
    (checkout / ".gitignore").unlink()
    (checkout / "kernel" / "target").mkdir()
    for name in ("src/trmq/_kernel.abi3.so", "src/trmq/_kernel.pyd", "src/trmq/_kernel.txt", "kernel/target/_kernel.o"):
        (checkout / name).write_text("left")
    sdist = unpacked_sdist(checkout, tmp_path / "again")
    assert (kernel_files(sdist), (sdist / "kernel" / "Cargo.lock").exists()) == (set(), True)
    pure = unpacked_wheel(checkout, tmp_path, TRMQ_BUILD_KERNEL="never")
    assert kernel_files(pure) == {"_kernel.txt"}
    assert path_of(pure).startswith("pure Python (this build has no Rust extension")


def test_an_editable_install_uses_its_kernel_only_until_the_sources_change(checkout: Path, tmp_path: Path) -> None:
    need_cargo()
    assert path_of(checkout / "src").startswith("pure Python (the Rust extension is not built")
    assert kernel_files(unpacked_wheel(checkout, tmp_path, "editable")) == set()
    assert path_of(checkout / "src") == "Rust extension"
    with open(checkout / "kernel" / "src" / "lib.rs", "a") as file:
        file.write("// pulled\n")
    assert path_of(checkout / "src") == "pure Python (the Rust extension was built from other sources: run `pip install -e .` again)"
    unpacked_wheel(checkout, tmp_path, "editable", PATH="")
    assert path_of(checkout / "src").startswith("pure Python (installed without cargo")


def test_the_wheel_has_only_names_of_trmq(site: Path) -> None:
    assert top_level(site) == {"trmq", "trmq_specs"}
    assert (site / "trmq" / "sim" / "world.py").exists()


def test_the_wheel_requires_few_packages_without_upper_limits(site: Path) -> None:
    required = [line for line in metadata(site).requires if "extra ==" not in line]
    assert {re.sub(r">=[0-9.]+$", "", line) for line in required} == {"attrs", "cattrs", "msgspec", "outcome", "sniffio", "trio"}


def test_the_extra_all_has_what_servers_and_operators_need(site: Path) -> None:
    assert set(metadata(site).metadata.get_all("Provides-Extra")) == {*USES, "all", "docs", "test"}
    assert packages_of(site, "all") == {package for extra in USES.keys() - FOR_LIBRARY_USERS for package in packages_of(site, extra)}
    assert [line for line in metadata(site).requires if Requirement(line).name == "trmq"] == [], "pip could look for it on an index"


def test_all_packages_and_the_changelog_have_the_version_that_trmq_prints(site: Path) -> None:
    assert run(python(site, MAIN, "--version")).out.startswith(f"trmq {metadata(site).version}, ")
    others = [ROOT / "lab" / "pyproject.toml", *ROOT.glob("integrations/*/pyproject.toml")]
    assert {tomllib.loads(path.read_text())["project"]["version"] for path in others} == {metadata(site).version}
    assert re.findall(r"(?m)^## (\d\S+)", (ROOT / "CHANGELOG.md").read_text())[0] == metadata(site).version


def test_the_lab_is_a_wheel_of_its_own(site: Path, tmp_path: Path) -> None:
    lab = install(ROOT / "lab", tmp_path)
    assert top_level(lab) == {"trmq_lab"}
    assert metadata(lab).requires == [f"trmq[acl,cli,grpc]=={metadata(site).version}"]


@pytest.mark.parametrize("framework", ["faststream", "kombu"])
def test_an_integration_is_a_wheel_of_its_own_and_uses_only_public_names(framework: str, tmp_path: Path) -> None:
    wheel = install(ROOT / "integrations" / f"{framework}-trmq", tmp_path)
    assert top_level(wheel) == {f"{framework}_trmq"}
    assert {re.match(r"\w+", line)[0] for line in metadata(wheel).requires} == {"trmq", framework}
    text = "".join(path.read_text() for path in wheel.rglob("*.py"))
    assert set(re.findall(r"(?:from|import) (trmq\b[\w.]*)", text)) <= {"trmq", "trmq.aio", "trmq.sync", "trmq.testing"}


@pytest.mark.parametrize(
    ("pattern", "files"), [(r"(from|import) trmq_lab", []), (r"\btrio(\.\w+)*(\.| import )_[a-z]", ["forks.py", "trio_internals.py"])]
)
def test_the_product_uses_neither_the_lab_nor_private_names_of_trio(site: Path, pattern: str, files: list[str]) -> None:
    assert sorted(path.name for path in site.rglob("*.py") if re.search(pattern, path.read_text())) == files


@pytest.mark.parametrize(("wheel", "path"), [("site", "pure Python"), ("compiled_site", "Rust extension")])
def test_servers_and_client_work_without_extras(request: pytest.FixtureRequest, wheel: str, path: str, tmp_path: Path) -> None:
    site = request.getfixturevalue(wheel)

    def start(command: str, *words: str) -> subprocess.Popen[str]:
        line = python(site, MAIN, command, "--listen-port", "0", "--store", str(tmp_path / command), "--end-with", "stdin", *words)
        return subprocess.Popen(line, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=ENV)

    with start("namesrv") as name_server:
        address = name_server.stdout.readline().split()[-1]
        with start("serve", "-n", address) as broker:
            assert re.search(f"boot success.*, {path}", broker.stdout.readline())
            assert run(python(site, CLIENT, address)).out == "SEND_OK\nthe kernel is loaded: False\n"
    assert (name_server.returncode, broker.returncode) == (0, 0)


@pytest.mark.parametrize(
    ("line", "text"), [("", "[cli]"), ("--version", f"trmq {VERSION}"), ("serve -h", "--broker-id"), ("--help namesrv", "--listen-port")]
)
def test_help_works_without_extras(site: Path, line: str, text: str) -> None:
    done = run(python(site, MAIN, *line.split()))
    assert (done.code, done.err) == (0, "")
    assert text in done.out


@pytest.mark.parametrize("command", [name for name in (*VERBS, *NOUNS) if name not in SERVERS])
def test_other_commands_say_what_to_install(site: Path, command: str) -> None:
    done = run(python(site, MAIN, command))
    assert done.code == 2
    assert ("pip install . ./lab" if command == "sim" else "needs the extra [cli]: run `") in done.sentence


@pytest.mark.parametrize("extra", USES)
def test_a_missing_extra_is_named_with_a_command_that_installs_its_packages_here(site: Path, extra: str, tmp_path: Path) -> None:
    missing, code, line = USES[extra]
    done = run(python(site, code, *line.format(tmp_path).split(), missing=tuple(missing.split())))
    assert done.code != 0
    words = shlex.split(command_in(done.err))
    assert words[:4] == [sys.executable, "-m", "pip", "install"]
    assert {f"{each.name}{each.specifier}" for each in map(Requirement, words[4:])} == packages_of(site, extra) != set()


def test_a_shell_and_pip_understand_the_command_for_an_extra_with_a_condition(site: Path) -> None:
    command = command_in(run(python(site, UNPACK.format("ZSTD"), missing=("backports", "compression"))).err)
    done = run(["sh", "-c", f"{command} --dry-run --no-index --disable-pip-version-check"])
    assert (done.code, "backports-zstd" in done.out) == (0, True), done.err


@pytest.mark.parametrize(("installer", "words"), [("uv", "uv pip install --python {}"), ("pip", "pip --python {} install")])
def test_an_environment_without_pip_gets_a_command_for_its_installer(site: Path, installer: str, words: str, tmp_path: Path) -> None:
    (info := tmp_path / f"trmq-{VERSION}.dist-info").mkdir()
    (info / "METADATA").write_text(metadata(site).read_text("METADATA"))
    (info / "INSTALLER").write_text(f"{installer}\n")
    done = run(python(site, f"sys.path.insert(0, {str(tmp_path)!r}); {MAIN}", "topic", missing=("cyclopts", "pip")))
    assert command_in(done.sentence).startswith(words.format(shlex.quote(sys.executable)) + " 'cyclopts>=")


def test_the_console_needs_only_its_own_extra_and_its_files_are_in_the_wheel(site: Path) -> None:
    with trmq.testing.broker() as broker:
        line = python(site, MAIN, "console", "-n", broker.namesrv, "-p", "0", "--end-with", "stdin")
        with subprocess.Popen(line, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=ENV) as console:
            url = console.stdout.readline().split()[-1]
            for path in ("/", "/style.css", "/pages/overview.js"):
                build_opener(ProxyHandler({})).open(url + path).close()
    assert console.returncode == 0


@pytest.mark.parametrize(
    "line", ["console", "serve --console --store {}", "serve --console --groups 2 --store {}", "dev --console --folder {}"]
)
def test_the_console_says_what_to_install(site: Path, line: str, tmp_path: Path) -> None:
    done = run(python(site, MAIN, *line.format(tmp_path).split(), missing=("hypercorn",)))
    assert (done.code, list(tmp_path.iterdir())) == (2, [])
    assert "needs the extra [console]: run `" in done.sentence


@pytest.mark.parametrize("line", ["--help", "spec show P-ACK-8", "verify --help"])
def test_the_command_line_works_without_the_lab(site: Path, line: str) -> None:
    done = run(python(site, MAIN, *line.split(), missing=("trmq_lab",)))
    assert (done.code, done.err) == (0, "")


def test_a_client_imports_neither_the_servers_nor_their_configuration() -> None:
    program = "import sys, trmq.aio, trmq.sync, trmq.real_host; print(*sys.modules)"
    done = subprocess.run([sys.executable, "-c", program], cwd=ROOT / "src", capture_output=True, text=True, check=True)
    assert not {"trmq.route.service", "trmq.config", "trmq.broker", "cattrs"} & set(done.stdout.split())
