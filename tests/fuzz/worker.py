"""Runs one target under libFuzzer: `python -m fuzz.worker TARGET FOLDER SECONDS SEED`. Only this module needs Atheris."""

from __future__ import annotations

import gc
import sys
import time
from pathlib import Path

import atheris

from support.source_tree import read

HANG_S = 60
"""Real time for one input, with the start and the end of a round. It is long, because the machine may be busy."""
MEMORY_MB = 600
"""The peak of the whole process. The instrumented code and a simulated cluster take about a quarter of it."""
INPUT_BYTES_MAX = 16 * 1024
PARSER_INPUT_BYTES_MAX = 4 * 1024
UNWATCHED = ("trmq.sim", "trmq.log", "trmq.config", "trmq.cli")
"""Their branches depend on earlier inputs or on none, so they would mislead the search."""


def dictionary(words: list[bytes]) -> str:
    """The words in libFuzzer's format."""
    escaped = ("".join(f"\\x{byte:02x}" for byte in word) for word in words)
    return "".join(f'"{word}"\n' for word in escaped)


def mutate_bytes(data: bytes, size_max: int) -> bytes:
    return atheris.Mutate(data, size_max)  # `Fuzz` replaces this function, so it is looked up late


def main(name: str, folder: Path, seconds: int, seed: int) -> None:
    unwatched = [source.module for source in read("src") if source.module.startswith(UNWATCHED)]
    with atheris.instrument_imports(include=["trmq"], exclude=unwatched):
        from fuzz.findings import Journal
        from fuzz.mutator import Mutator
        from fuzz.search import Search
        from fuzz.targets import TARGETS, Server

        target = TARGETS[name]
        target.begin().close()  # the servers import some modules at their start
        (folder / "corpus").mkdir()
        for number, data in enumerate(target.seeds()):
            (folder / "corpus" / f"seed-{number}").write_bytes(data)
        (folder / "dictionary").write_text(dictionary(target.dictionary))
        options = [
            f"-seed={seed}",
            f"-max_total_time={seconds}",
            f"-timeout={HANG_S}",
            f"-rss_limit_mb={MEMORY_MB}",
            "-print_final_stats=1",
        ]
        options += [f"-dict={folder / 'dictionary'}", f"-artifact_prefix={folder}/", "-entropic_scale_per_exec_time=1"]
        mutations = {}
        if isinstance(target, Server):
            mutator = Mutator(target.scripts(), target.words(), mutate_bytes)
            mutations = {"custom_mutator": mutator.mutate, "custom_crossover": mutator.cross}
        options.append(f"-max_len={INPUT_BYTES_MAX if mutations else PARSER_INPUT_BYTES_MAX}")
        gc.freeze()  # each full collection would scan all modules
        gc.set_threshold(20_000)  # most objects of a round live until it ends
        search = Search(target, Journal(folder / "round"), time.monotonic() + seconds)
        atheris.Setup([name, *options, str(folder / "corpus")], search.take, **mutations)
        atheris.Fuzz()


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]), int(sys.argv[3]), int(sys.argv[4]))
