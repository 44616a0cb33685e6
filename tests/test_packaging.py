"""The wheels that users install: their content, their requirements, and the commands that work without extras."""

import re
import subprocess
import sys
import tarfile
import zipfile
from importlib.metadata import Distribution
from pathlib import Path

import pytest
from hatchling.builders.sdist import SdistBuilder
from hatchling.builders.wheel import WheelBuilder

from process.server import SMALL_STORE_ENV, Finished
from trmq.cli.commands import NOUNS, VERBS

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parent.parent
OPTIONAL = ("cyclopts", "rich", "trmq_lab")
MAIN = "from trmq.cli import main; main()"
CLIENT = """
import asyncio, trmq.aio

async def main():
    async with trmq.aio.connect(sys.argv[1]) as mq, mq.producer() as producer:
        print((await producer.send("orders", b"hello")).status.name)

asyncio.run(main())
"""


def install(project: Path, folder: Path) -> Path:
    """Build the sdist, build the wheel from it, and unpack the wheel. Returns the folder that stands for site-packages."""
    (sdist,) = SdistBuilder(str(project)).build(directory=str(folder))
    with tarfile.open(sdist) as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)
        archive.extractall(folder)
    (wheel,) = WheelBuilder(sdist.removesuffix(".tar.gz")).build(directory=str(folder), versions=["standard"])
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(folder / "site")
    return folder / "site"


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return install(ROOT, tmp_path_factory.mktemp("wheel"))


def metadata(site: Path) -> Distribution:
    return Distribution.at(next(site.glob("*.dist-info")))


def top_level(site: Path) -> set[str]:
    return {path.name for path in site.iterdir() if path.suffix != ".dist-info"}


def python(site: Path, code: str, *words: str, missing: tuple[str, ...] = OPTIONAL) -> list[str]:
    """A command line that runs `code` with the wheel. Importing one of the `missing` packages fails."""
    prelude = f"import sys; sys.path.insert(0, {str(site)!r}); sys.modules.update(dict.fromkeys({missing}))"
    return [sys.executable, "-c", f"{prelude}\n{code}", *words]


def run(command: list[str]) -> Finished:
    done = subprocess.run(command, capture_output=True, text=True, env=SMALL_STORE_ENV, timeout=60)
    return Finished(done.returncode, done.stdout, done.stderr)


def test_the_wheel_has_only_names_of_trmq(site: Path) -> None:
    assert top_level(site) == {"trmq", "trmq_specs"}
    assert (site / "trmq" / "sim" / "world.py").exists()


def test_the_wheel_requires_few_packages_without_upper_limits(site: Path) -> None:
    required = [line for line in metadata(site).requires if "extra ==" not in line]
    assert {re.sub(r">=[0-9.]+$", "", line) for line in required} == {"attrs", "cattrs", "msgspec", "outcome", "sniffio", "trio"}


def test_the_lab_is_a_wheel_of_its_own(site: Path, tmp_path: Path) -> None:
    lab = install(ROOT / "lab", tmp_path)
    assert top_level(lab) == {"trmq_lab"}
    assert metadata(lab).requires == [f"trmq[acl,cli]=={metadata(site).version}"]


@pytest.mark.parametrize("framework", ["faststream", "kombu"])
def test_an_integration_is_a_wheel_of_its_own_and_uses_only_public_names(framework: str, tmp_path: Path) -> None:
    wheel = install(ROOT / "integrations" / f"{framework}-trmq", tmp_path)
    assert top_level(wheel) == {f"{framework}_trmq"}
    assert {re.match(r"\w+", line)[0] for line in metadata(wheel).requires} == {"trmq", framework}
    text = "".join(path.read_text() for path in wheel.rglob("*.py"))
    assert set(re.findall(r"(?:from|import) (trmq\b[\w.]*)", text)) <= {"trmq", "trmq.aio", "trmq.sync", "trmq.testing"}


@pytest.mark.parametrize(
    ("pattern", "files"), [(r"(from|import) trmq_lab", []), (r"\btrio(\.\w+)*(\.| import )_[a-z]", ["trio_internals.py"])]
)
def test_the_product_uses_neither_the_lab_nor_private_names_of_trio(site: Path, pattern: str, files: list[str]) -> None:
    assert [path.name for path in site.rglob("*.py") if re.search(pattern, path.read_text())] == files


def test_servers_and_client_work_without_extras(site: Path, tmp_path: Path) -> None:
    def start(command: str, *words: str) -> subprocess.Popen[str]:
        line = python(site, MAIN, command, "--listen-port", "0", "--store", str(tmp_path / command), "--end-with", "stdin", *words)
        return subprocess.Popen(line, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=SMALL_STORE_ENV)

    with start("namesrv") as name_server:
        address = name_server.stdout.readline().split()[-1]
        with start("serve", "-n", address) as broker:
            assert "boot success" in broker.stdout.readline()
            assert run(python(site, CLIENT, address)).out == "SEND_OK\n"
    assert (name_server.returncode, broker.returncode) == (0, 0)


@pytest.mark.parametrize(
    ("line", "text"), [("", "trmq[cli]"), ("--version", "trmq 0."), ("serve -h", "--broker-id"), ("--help namesrv", "--listen-port")]
)
def test_help_works_without_extras(site: Path, line: str, text: str) -> None:
    done = run(python(site, MAIN, *line.split()))
    assert (done.code, done.err) == (0, "")
    assert text in done.out


@pytest.mark.parametrize("command", [name for name in (*VERBS, *NOUNS) if name not in ("serve", "namesrv", "controller", "testserver")])
def test_other_commands_say_what_to_install(site: Path, command: str) -> None:
    done = run(python(site, MAIN, command))
    assert done.code == 2
    assert ("pip install . ./lab" if command == "sim" else "pip install 'trmq[cli]'") in done.sentence


@pytest.mark.parametrize("line", ["--help", "spec show P-ACK-8", "verify --help"])
def test_the_command_line_works_without_the_lab(site: Path, line: str) -> None:
    done = run(python(site, MAIN, *line.split(), missing=("trmq_lab",)))
    assert (done.code, done.err) == (0, "")


def test_a_client_imports_neither_the_servers_nor_their_configuration() -> None:
    program = "import sys, trmq.aio, trmq.sync, trmq.real_host; print(*sys.modules)"
    done = subprocess.run([sys.executable, "-c", program], cwd=ROOT / "src", capture_output=True, text=True, check=True)
    assert not {"trmq.route.service", "trmq.config", "trmq.broker", "cattrs"} & set(done.stdout.split())
