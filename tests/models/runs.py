"""Saves the results of each long run as a small file under `reports/runs/`."""

from __future__ import annotations

import datetime
import json
import subprocess
from pathlib import Path

ROOT = Path(__file__).parent.parent.parent


def write(level: str, **figures: object) -> Path:
    """`reports/runs/<level>.json`, sorted keys, with the commit and the day."""
    commit = subprocess.run(["git", "rev-parse", "--short", "HEAD"], cwd=ROOT, capture_output=True, text=True, check=False).stdout.strip()
    day = datetime.datetime.now(datetime.UTC).date().isoformat()
    path = ROOT / "reports" / "runs" / f"{level}.json"
    path.parent.mkdir(parents=True, exist_ok=True)
    content = {"level": level.upper(), "profile": "long", "commit": commit, "date": day, **figures}
    path.write_text(json.dumps(content, indent=1, sort_keys=True) + "\n")
    return path
