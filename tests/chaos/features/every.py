"""Imports the seeded bugs of all features."""

from __future__ import annotations

from importlib import import_module
from pathlib import Path

from chaos.features.registry import MUTANTS, SCENARIOS

MODULES = tuple(import_module(f"chaos.features.{path.stem}") for path in sorted(Path(__file__).parent.glob("*_bugs.py")))

__all__ = ["MODULES", "MUTANTS", "SCENARIOS"]
