"""Configuration with RocketMQ's keys. `load_broker`, `load_namesrv` and `load_controller` check the values and fill frozen classes."""

from .broker import BrokerConfig
from .controller import ControllerConfig
from .load import KeyBarred, Loaded, changed, load_broker, load_controller, load_namesrv, load_tls, pairs, properties_text
from .namesrv import NamesrvConfig
from .properties import format_properties, parse_properties
from .updates import noted, read_updates, updated

__all__ = [
    "BrokerConfig",
    "ControllerConfig",
    "KeyBarred",
    "Loaded",
    "NamesrvConfig",
    "changed",
    "format_properties",
    "load_broker",
    "load_controller",
    "load_namesrv",
    "load_tls",
    "noted",
    "pairs",
    "parse_properties",
    "properties_text",
    "read_updates",
    "updated",
]
