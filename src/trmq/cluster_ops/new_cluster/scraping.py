"""What Prometheus needs to scrape the machines: the file with their token, and the lines for its configuration."""

from __future__ import annotations

from pathlib import Path

from trmq.config import BrokerConfig

from .cluster_folder import ClusterFolder
from .folders import METRICS_TOKEN, OPERATOR


def needs_token(config: BrokerConfig) -> bool:
    return config.metrics_listener is not None and config.guards_metrics


def write_token(folder: ClusterFolder) -> bool:
    """Bring the file with the token in line with the machines' files. Returns whether it has changed."""
    content = f"{folder.any_machine().metrics_token}\n".encode()
    if folder.files_of(OPERATOR).get(METRICS_TOKEN) == content:
        return False
    folder.commit({f"{OPERATOR}/{METRICS_TOKEN}": content})
    return True


def prometheus_lines(top: Path) -> list[str]:
    return [
        f"Copy {top / OPERATOR / METRICS_TOKEN} beside prometheus.yml, and add this line to trmq's job there:",
        f"  authorization: {{credentials_file: {METRICS_TOKEN}}}",
    ]
