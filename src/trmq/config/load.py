"""Loads and checks a configuration, and records each value's origin. The priority is: flag, environment, file, default.

No key is dropped silently:

* A supported key sets an attribute of the class.
* A harmless key of Apache's, or another server's key in a file, is ignored. It is listed once at the start.
* A key that would change the broker's guarantees is refused, unless its value is harmless (see `keys.py`).
* An unknown key is refused, and the error names the nearest match. Only `load_leniently` ignores unknown keys, as Apache does.

One error has a line for each such problem.

An environment variable is `TRMQ_` and the key, in any case and with any underscores (`TRMQ_BROKER_NAME`, `TRMQ_brokerName`). A name
server's prefix is `TRMQ_NAMESRV_`. RocketMQ's `NAMESRV_ADDR` works too. A variable that resembles no key is ignored.

The key `machines` changes the defaults of others (see `machine.py`), and makes the paths in the file relative to that file.
"""

from __future__ import annotations

import difflib
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, Generic, NamedTuple, TypeAlias, TypeVar

import attrs

from trmq.errors import ConfigError

from . import keys, pitfalls
from .broker import BrokerConfig
from .controller import ControllerConfig
from .fields import in_java, key_of, read, shown
from .machine import DERIVED, MachineConfig, derived_keys
from .metrics import MetricsConfig
from .namesrv import NamesrvConfig
from .properties import decode_properties, format_properties, parse_properties, with_home
from .server import ServerConfig
from .tls import TlsConfig

C = TypeVar("C", BrokerConfig, NamesrvConfig, ControllerConfig)
Running = TypeVar("Running", BrokerConfig, NamesrvConfig)
Kind: TypeAlias = type[BrokerConfig] | type[ControllerConfig]

ALIASES = {"mapedFileSizeCommitLog": "mappedFileSizeCommitLog", "mapedFileSizeConsumeQueue": "mappedFileSizeConsumeQueue"}
"""Older spelling -> key. Apache ignores the older spellings. trmq accepts them, because its earlier releases did, and a new slave needs the
file size of its master."""
PROBLEMS_MAX = 20
APACHE_VARIABLE = "environment NAMESRV_ADDR"
"""The origin of a namesrvAddr that comes from RocketMQ's own variable."""


@attrs.frozen
class Loaded(Generic[C]):
    """A configuration, where each of its values came from, and the keys that were recognised but are not needed."""

    config: C
    origins: Mapping[str, str]
    """key -> "default", "broker.conf line 3", "environment TRMQ_BROKER_NAME" or "flag"."""
    unneeded: tuple[str, ...]
    warnings: tuple[str, ...] = ()
    """Sentences about values that are used as they are written, but are probably mistakes."""
    old_sizes: tuple[Setting, ...] = ()
    """The file's settings with a spelling of `ALIASES`. The caller decides whether they count for the store."""


class KeyBarred(ConfigError):
    """An admin command tried to change a key on the black list."""


class Setting(NamedTuple):
    """One key with its value as text, not checked yet. `origin` names its source for messages, such as "broker.conf line 3"."""

    key: str
    value: str
    origin: str
    in_file: bool = False
    commented: bool = False
    """The line is inside `<!-- ... -->`. That is no comment in a properties file, so a supported key counts there. An unknown one is
    ignored."""


_BASES = (ServerConfig, MetricsConfig, TlsConfig)
# For each kind of server: key -> attribute. The class's own keys come first, then the inherited ones, and last those of `_BASES`.
_BROKER, _NAMESRV, _CONTROLLER = (
    {key_of(a): a for a in sorted(attrs.fields(kind), key=lambda a: (a.inherited, *(a.name in attrs.fields_dict(base) for base in _BASES)))}
    for kind in (BrokerConfig, NamesrvConfig, ControllerConfig)
)
_CONTROLLER_OTHERS = keys.NAMESRV_OTHERS | (_NAMESRV.keys() - _CONTROLLER.keys())
"""The keys that a controller knows and does not use. They include a name server's, because it also accepts a name server's file."""
_ANY_SERVER = frozenset({*_BROKER, *_NAMESRV, *keys.BROKER_OTHERS, *keys.NAMESRV_OTHERS})
"""The keys that some server of trmq or Apache knows. One file may serve all servers, so none of them is unknown in a file."""
_PATHS = frozenset(key for key in _BROKER if key.startswith(("storePath", "definitions")) or key.endswith(("Path", ".file")))
"""The keys whose values are paths. With `machines`, they are relative to the configuration file."""
_NOT_IN_ENVIRONMENT = frozenset(key_of(a) for a in attrs.fields(MachineConfig) if not a.inherited)  # type: ignore[attr-defined]
"""The keys that no environment variable sets: those that `MachineConfig` adds. Scripts have variables of their own with such names, and
TRMQ_ACCESS_KEY is not meant for a server."""


def attributes(kind: Kind) -> dict[str, attrs.Attribute[Any]]:
    """camelCase key -> attribute, in the order of the class. The shared keys come last."""
    return _BROKER if kind is BrokerConfig else _NAMESRV if kind is NamesrvConfig else _CONTROLLER


def _unused_keys(kind: Kind) -> frozenset[str]:
    """The keys that this kind of server knows, but does not use."""
    return keys.BROKER_OTHERS if kind is BrokerConfig else keys.NAMESRV_OTHERS if kind is NamesrvConfig else _CONTROLLER_OTHERS


def _folded(kind: Kind) -> dict[str, str]:
    """All keys that this kind of server knows, by their spelling in lower case and without dots."""
    return {key.lower().replace(".", ""): key for key in (*attributes(kind), *ALIASES, *_unused_keys(kind))}


def load_leniently(
    kind: type[Running], settings: Iterable[Setting], environment: Mapping[str, str], last: Iterable[Setting] = ()
) -> Loaded[Running]:
    """Load a configuration for Apache's start scripts. An unknown key only gets a warning, and a key of `keys.TUNING` may have any value.

    Later `settings` override earlier ones. trmq's variables override those, and `last` overrides all. Raises `ConfigError`.
    """
    prefix = "TRMQ_" if kind is BrokerConfig else "TRMQ_NAMESRV_"
    kept = list[Setting]()
    ignored = list[str]()
    variables: list[Setting] = [setting for setting in _from_environment(kind, environment, prefix) if setting.origin != APACHE_VARIABLE]
    for setting in (*settings, *variables, *last):
        if setting.key in keys.TUNING:
            kept.append(setting._replace(value="false"))
        elif setting.key in _ANY_SERVER or setting.key in ALIASES or setting.commented:
            kept.append(setting)
        else:
            near = difflib.get_close_matches(setting.key, attributes(kind), 1, 0.85)
            ignored.append(ascii(setting.key)[1:-1] + (f" (did you mean {near[0]}?)" if near else ""))
    loaded: Loaded[Running] = _from_all(kind, kept, "")
    _check_broker(loaded)
    warnings: list[str] = [f"these settings are unknown and have no effect, as in Apache RocketMQ: {', '.join(ignored)}"] if ignored else []
    return attrs.evolve(loaded, warnings=(*warnings, *loaded.warnings))


def load_broker(
    text: str = "", file: str = "broker.conf", *, environment: Mapping[str, str] | None = None, flags: Mapping[str, object] | None = None
) -> Loaded[BrokerConfig]:
    """The broker's configuration. `text` is the content of `file` (named in errors only). Raises `ConfigError`."""
    loaded = _load(kind=BrokerConfig, text=text, file=file, environment=environment or {}, flags=flags or {}, prefix="TRMQ_")
    _check_broker(loaded)
    return loaded


def _check_broker(loaded: Loaded[Any]) -> None:
    """Raise `ConfigError` if a broker's keys for its role or for access control do not fit together. Any other configuration passes."""
    config = loaded.config
    origins = loaded.origins
    if not isinstance(config, BrokerConfig):
        return
    if config.role_problem is not None:
        where = "" if config.elects else f" (brokerRole: {origins['brokerRole']}, brokerId: {origins['brokerId']})"
        raise ConfigError(config.role_problem + where)
    if config.access_problem is not None:
        raise ConfigError(config.access_problem)


def load_namesrv(
    text: str = "", file: str = "namesrv.conf", *, environment: Mapping[str, str] | None = None, flags: Mapping[str, object] | None = None
) -> Loaded[NamesrvConfig]:
    """The name server's configuration; see `load_broker`."""
    return _load(kind=NamesrvConfig, text=text, file=file, environment=environment or {}, flags=flags or {}, prefix="TRMQ_NAMESRV_")


def load_controller(
    text: str = "",
    file: str = "controller.conf",
    *,
    environment: Mapping[str, str] | None = None,
    flags: Mapping[str, object] | None = None,
) -> Loaded[ControllerConfig]:
    """The controller's configuration; see `load_broker`. Its variables have a name server's prefix, because that can run a controller."""
    return _load(kind=ControllerConfig, text=text, file=file, environment=environment or {}, flags=flags or {}, prefix="TRMQ_NAMESRV_")


def load_tls(environment: Mapping[str, str]) -> TlsConfig:
    """The keys for TLS in a broker's environment variables, for the command line. Raises `ConfigError`."""
    own = tls_variables(environment)
    return _load(kind=BrokerConfig, text="", file="", environment=own, flags={}, prefix="TRMQ_").config if own else TlsConfig()


def tls_variables(environment: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in environment.items() if name.upper().startswith("TRMQ_TLS_")}


def _load(kind: type[C], text: str, file: str, environment: Mapping[str, str], flags: Mapping[str, object], prefix: str) -> Loaded[C]:
    """Load from a file's text, the variables that begin with `prefix`, and the flags. Each of these overrides the one before it."""
    return _from_all(kind, [*file_settings(text, file), *_from_environment(kind, environment, prefix), *_from_flags(kind, flags)], file)


def _from_all(kind: type[C], settings: list[Setting], file: str) -> Loaded[C]:
    """Build the configuration from `settings`, and from the further sources that these name. Raises `ConfigError`.

    The further sources are the file in `tls.config.file`, and the defaults that follow from `machines`. Each depends on values that must be
    read first. So the configuration is built again with each of them, and `settings` override both.
    """
    as_written = loaded = _from_settings(kind, settings)
    if any(setting.key == "machines" and setting.value for setting in settings):
        # NAMESRV_ADDR is left out. For a proxy that runs beside an application, it names that proxy itself, not the name servers.
        settings = [_with_absolute_path(file, setting) for setting in settings if setting.origin != APACHE_VARIABLE]
        loaded = _from_settings(kind, settings)
    if more := _from_tls_file(loaded.config, loaded.origins):
        settings = more + settings
        loaded = _from_settings(kind, settings)
    if derived := _from_machines(loaded.config):
        loaded = _from_settings(kind, derived + settings)
    # The warnings about paths as they were written count too. Making a path absolute can hide a mistake, such as quotes around it.
    return attrs.evolve(loaded, warnings=tuple(dict.fromkeys(loaded.warnings + as_written.warnings)))


def _with_absolute_path(file: str, setting: Setting) -> Setting:
    """If the setting is a path from the configuration `file`, make it absolute, starting at that file's folder."""
    if not (setting.in_file and setting.key in _PATHS and setting.value):
        return setting
    return setting._replace(value=str(Path(file).absolute().parent / with_home(setting.value)))


def _from_machines(config: ServerConfig) -> list[Setting]:
    """The defaults that follow from the key `machines`, if it is set. Raises `ConfigError` if the keys of a machine do not fit together."""
    if not isinstance(config, BrokerConfig):
        return []
    if config.machine_problem is not None:
        raise ConfigError(config.machine_problem)
    derived = derived_keys(config, config.listen_port) if config.machines else {}
    return [Setting(key, in_java(value), DERIVED) for key, value in derived.items()]


def _from_settings(kind: type[C], settings: list[Setting]) -> Loaded[C]:
    """Check each setting, and build the configuration. Of two settings with one key, the later one counts.

    Raises one `ConfigError` with a line for each bad setting, up to `PROBLEMS_MAX`.
    """
    values: dict[str, Any] = {}
    origins = dict.fromkeys(attributes(kind), "default")
    unneeded: dict[str, None] = {}
    problems = list[str]()
    warnings = list[str]()
    for setting in settings:
        key = ALIASES.get(setting.key, setting.key)
        try:
            if (attribute := attributes(kind).get(key)) is not None:
                values[attribute.name] = read_value(attribute, setting)
                origins[key] = setting.origin
                warnings += _warnings(attribute, setting)
            # A known key that this server does not use. Another server's key is normal in a shared file. As a flag or a variable it was
            # meant for this server, so it is refused if it asks for anything.
            elif key in _unused_keys(kind) or (key in _ANY_SERVER and (setting.in_file or _is_off_or_default(setting))):
                if key in keys.UNSUPPORTED:
                    warnings += _check_unsupported(setting)
                unneeded[setting.key] = None
            elif key in _ANY_SERVER:
                raise ConfigError(
                    f"{setting.origin}: {setting.key} is a setting of another kind of server: move it to that server's configuration"
                )
            elif not setting.commented:
                raise ConfigError(f"{setting.origin}: {unknown(kind, setting.key)}")
        except ConfigError as error:
            problems.append(str(error))
            if len(problems) == PROBLEMS_MAX:
                problems.append(f"the check stops after {PROBLEMS_MAX} problems")
                break
    if problems:
        raise ConfigError("\n".join(problems))
    old_sizes = tuple(setting for setting in settings if setting.in_file and setting.key in ALIASES)
    return Loaded(kind(**values), origins, tuple(unneeded), tuple(warnings), old_sizes)


def _is_off_or_default(setting: Setting) -> bool:
    """Whether another server's key is switched off, or has its default."""
    attribute = _BROKER.get(setting.key) or _NAMESRV.get(setting.key)
    return setting.value.lower() in ("false", in_java(attribute.default).lower() if attribute else None)


def _check_unsupported(setting: Setting) -> list[str]:
    """Check the value of a key of `keys.UNSUPPORTED`. If it is not harmless, raise `ConfigError`, or return a warning if the key
    only warns."""
    try:
        refuse_unless_harmless(setting)
    except ConfigError as error:
        if not keys.UNSUPPORTED[setting.key].warns:
            raise
        return [str(error)]
    return []


def _warnings(attribute: attrs.Attribute[Any], setting: Setting) -> Iterator[str]:
    """Yield a warning if a valid setting probably does not mean what its author thinks (see `pitfalls.py`)."""
    counts = f"{setting.origin}: {setting.key}={shown(attribute, setting.value)!r} is used exactly as written"
    if setting.commented:
        yield f"{counts}, because <!-- does not begin a comment in this file: use #"
    elif setting.in_file and not attribute.metadata["secret"] and (cause := pitfalls.in_value(setting.value)):
        yield f"{counts}; {cause}"


def file_settings(text: str, file: str) -> Iterator[Setting]:
    """The settings in the `text` of a properties file. `file` is its name, for their origins."""
    commented = pitfalls.xml_comments(text)
    for key, value, line in parse_properties(text):
        if not pitfalls.is_comment(key, value):
            yield Setting(key, value, f"{file} line {line}", in_file=True, commented=line in commented)


def _from_tls_file(config: TlsConfig, origins: Mapping[str, str]) -> list[Setting]:
    """The settings in the file that `tls.config.file` names, if any. All other sources override them. Raises `ConfigError`."""
    if not (path := config.tls_config_file):
        return []
    try:
        with open(path, "rb") as file:
            return list(file_settings(decode_properties(file.read()), path))
    except OSError as error:
        raise ConfigError(f"{origins['tls.config.file']}: tls.config.file names {path}, which cannot be read: {error.strerror}") from None


def _from_environment(kind: type[C], environment: Mapping[str, str], prefix: str) -> Iterator[Setting]:
    """The settings in the variables that begin with `prefix`, and for a broker in NAMESRV_ADDR.

    Raises `ConfigError` for a variable that looks like a misspelled key.
    """
    if kind is BrokerConfig and environment.get("NAMESRV_ADDR"):
        yield Setting("namesrvAddr", environment["NAMESRV_ADDR"], APACHE_VARIABLE)
    folded = {plain: key for plain, key in _folded(kind).items() if key not in _NOT_IN_ENVIRONMENT}
    for name in sorted(environment):
        # Kubernetes sets variables with `tcp://` values for each service. Those of a service named trmq have this prefix.
        if not name.upper().startswith(prefix) or environment[name].startswith("tcp://"):
            continue
        plain = name[len(prefix) :].replace("_", "").lower()
        key = folded.get(plain)
        if key is None and plain.startswith("namesrv"):
            continue  # a variable for the name server
        if key is not None:
            yield Setting(key, environment[name], f"environment {name}")
        elif near := difflib.get_close_matches(plain, [one for one in folded if folded[one] in attributes(kind)], 1, 0.85):
            raise ConfigError(f"environment {name}: there is no such setting; did you mean {folded[near[0]]}?")


def _from_flags(kind: type[C], flags: Mapping[str, object]) -> Iterator[Setting]:
    """The settings of the flags that are not None. A flag may have the name of a key, or that of its attribute."""
    names = {a.name: key for key, a in attributes(kind).items()}
    for name, value in flags.items():
        if value is not None:
            yield Setting(names.get(name, name), in_java(value), "flag")


def read_value(attribute: attrs.Attribute[Any], setting: Setting) -> Any:
    """The checked value of a setting. Raises `ConfigError` naming origin, key, value and what is expected."""
    if setting.in_file and "\ufffd" in setting.value:
        raise ConfigError(f"{setting.origin}: the value of {setting.key} is not UTF-8 text: save the file as UTF-8")
    try:
        return read(attribute, setting.value.strip())
    except ValueError:
        value = shown(attribute, setting.value)
        cause = pitfalls.in_value(setting.value)
        problem = f"{setting.origin}: {setting.key}={value!r} must be {attribute.metadata['expects']}"
        raise ConfigError(f"{problem}; {cause}" if cause else problem) from None


def refuse_unless_harmless(setting: Setting) -> None:
    """Raise `ConfigError` unless this key of `keys.UNSUPPORTED` has one of its harmless values."""
    unsupported = keys.UNSUPPORTED[setting.key]
    if setting.value.strip().lower() not in unsupported.harmless:
        why = pitfalls.in_value(setting.value) or unsupported.why
        raise ConfigError(f"{setting.origin}: {setting.key}={setting.value} is not supported: {why}")


def unknown(kind: Kind, key: str) -> str:
    """The error text for a key that neither trmq nor Apache knows."""
    if (cause := pitfalls.in_key(key)) is not None:
        return cause
    folded = _folded(kind)
    near = difflib.get_close_matches(key.lower(), folded, 1, 0.6)
    hint = f"; did you mean {folded[near[0]]}?" if near else ""
    return f"{key} is not a setting of trmq or of Apache RocketMQ 5.5{hint}"


PROTECTING = ("useTLS", "clusterAuthenticationEnabled", "controllerAuthenticationEnabled", "innerClientAuthenticationCredentials")
"""No admin command may change these keys, or those of TLS."""
CHANGE_CHARS_MAX = 16_384
"""The longest text of an admin command's change. It is twice the size of all keys with their values."""


def changed(config: Running, text: str, origin: str) -> tuple[Running, dict[str, str]]:
    """Apply the properties of an admin command. Returns the new configuration and the changes (key -> new value as text).

    Keys that are known but not needed change nothing. Raises `KeyBarred` for a key on the black list, `ConfigError` for an
    unknown key or a bad value; then nothing is applied.
    """
    kind = type(config)
    if len(text) > CHANGE_CHARS_MAX:
        raise ConfigError(f"a change of the configuration may have at most {CHANGE_CHARS_MAX} characters, this one has {len(text)}")
    barred = {part.strip() for part in config.config_black_list.split(";")} | {"configBlackList", "rocketmqHome"}
    values: dict[str, Any] = {}
    done: dict[str, str] = {}
    for entry in parse_properties(text):
        key = ALIASES.get(entry.key, entry.key)
        setting = Setting(key, entry.value, origin)
        if key in barred or key.startswith("tls.") or key in PROTECTING:
            raise KeyBarred(f"{key} may not be changed by an admin command; change it in the file and restart")
        if key in attributes(kind):
            attribute = attributes(kind)[key]
            values[attribute.name] = read_value(attribute, setting)
            done[key] = in_java(values[attribute.name])
        elif key in keys.UNSUPPORTED:
            refuse_unless_harmless(setting)
        elif key not in _unused_keys(kind):
            raise ConfigError(unknown(kind, key))
    return attrs.evolve(config, **values), done


def pairs(config: BrokerConfig | ControllerConfig) -> Iterable[tuple[str, str]]:
    """(key, value as Java prints it) of every supported key, in the order of the class. Secrets are hidden."""
    return [(key, shown(a, in_java(getattr(config, a.name)))) for key, a in attributes(type(config)).items()]


def properties_text(config: BrokerConfig | ControllerConfig) -> str:
    """The answer to GET_BROKER_CONFIG and GET_NAMESRV_CONFIG: every supported key, as `key=value` lines."""
    return format_properties(pairs(config))
