"""Reads the accounts of `plain_acl.yml`, the file of Apache's ACL 1.0. Needs the extra `yaml`.

Values stay as they are written, so that a password such as 12345678 is text. A key or a line that is not understood might have denied
something, so it is an error. No error quotes the file, because any broken line may hold a password.

Source: Apache 4.9.7 and 5.3.2, `PlainPermissionManager#load`, `Permission#parseResourcePerms`.
"""

from __future__ import annotations

import re
from pathlib import Path

import attrs
import yaml

from trmq.errors import ConfigError

from .document import text_of

GLOBAL_ADDRESSES = "globalWhiteRemoteAddresses"
FILE_KEYS = ("accounts", GLOBAL_ADDRESSES, "dataVersion")
ACCOUNT_KEYS = ("accessKey", "secretKey", "whiteRemoteAddress", "admin", "defaultTopicPerm", "defaultGroupPerm", "topicPerms", "groupPerms")
BLANKS = "".join(map(chr, range(ord(" ") + 1)))
"""What Java's `trim` removes. Apache reads a right with any other kind of space as DENY."""
TAG = "tag:yaml.org,2002:"


@attrs.frozen
class Account:
    """One account as the file has it. `place` is its file and line, and a missing value is empty."""

    place: str
    name: str
    password: str = attrs.field(repr=False)
    admin: str
    addresses: str
    default_topic_perm: str
    default_group_perm: str
    topic_perms: tuple[tuple[str, str], ...]
    """Each name with its right, in the order of the file."""
    group_perms: tuple[tuple[str, str], ...]
    is_ambiguous: bool
    """YAML reads the name or the password as a value that Java would print differently, such as the octal number 01234567."""


class AclFile:
    """A parsed file, with its `accounts` and its `global_addresses`. Raises `ConfigError`."""

    def __init__(self, path: Path) -> None:
        self.name = "standard input" if str(path) == "-" else str(path)
        root = self._parsed(text_of(path, self.name))
        members = {} if root is None else self._members(root, FILE_KEYS)
        self.global_addresses = self._addresses(members.get(GLOBAL_ADDRESSES))
        self.accounts = [self._account(node) for node in self._items(members.get("accounts"))]

    def _parsed(self, text: str) -> yaml.Node | None:
        try:
            root: yaml.Node | None = yaml.compose(text, yaml.SafeLoader)
        except yaml.MarkedYAMLError as error:
            line = "" if error.problem_mark is None else f" line {error.problem_mark.line + 1}"
            remedy = "indent with spaces, put a space after each colon, and put quotes around a value that begins with * or another sign"
            raise ConfigError(f"{self.name}{line} is not YAML: {remedy}") from None
        except (yaml.YAMLError, RecursionError):
            raise ConfigError(f"{self.name} is not YAML: remove its control characters, or give Apache's plain_acl.yml") from None
        return root

    def _account(self, node: yaml.Node) -> Account:
        members = self._members(node, ACCOUNT_KEYS)
        return Account(
            place=self._place(node),
            name=self._text(members.get("accessKey")),
            password=self._text(members.get("secretKey")),
            admin=self._text(members.get("admin")),
            addresses=self._addresses(members.get("whiteRemoteAddress")),
            default_topic_perm=self._text(members.get("defaultTopicPerm")).strip(BLANKS),
            default_group_perm=self._text(members.get("defaultGroupPerm")).strip(BLANKS),
            topic_perms=tuple(map(self._perm, self._items(members.get("topicPerms")))),
            group_perms=tuple(map(self._perm, self._items(members.get("groupPerms")))),
            is_ambiguous=any(_is_ambiguous(members[key]) for key in ("accessKey", "secretKey") if key in members),
        )

    def _addresses(self, node: yaml.Node | None) -> str:
        """A white list as text. No user gets anything from it, so it may be one value or a list."""
        return ", ".join(map(self._text, node.value)) if isinstance(node, yaml.SequenceNode) else self._text(node)

    def _perm(self, node: yaml.Node) -> tuple[str, str]:
        parts = [part.strip(BLANKS) for part in self._text(node).split("=") if part] if isinstance(node, yaml.ScalarNode) else []
        if len(parts) != 2:
            raise ConfigError(f"{self._place(node)} has no name with a permission: write it as `- orders=PUB|SUB`")
        return parts[0], parts[1]

    def _members(self, node: yaml.Node, keys: tuple[str, ...]) -> dict[str, yaml.Node]:
        """The values of a mapping that are not null. Of a repeated key, the last one counts, as in Apache."""
        remedy = f"check the spelling, the indentation and the space after each colon; the keys here are {', '.join(keys)}"
        if not isinstance(node, yaml.MappingNode):
            raise ConfigError(f"{self._place(node)} has no keys: {remedy}")
        try:
            yaml.SafeLoader("").flatten_mapping(node)
        except (yaml.YAMLError, RecursionError):
            raise ConfigError(f"{self._place(node)} has a << (a YAML merge key) that cannot be resolved: write the keys out") from None
        for key, _ in node.value:
            if key.value not in keys:
                raise ConfigError(f"{self._place(key)} has an unknown key: {remedy}")
        members = {key.value: value for key, value in node.value}
        return {key: value for key, value in members.items() if value.tag != f"{TAG}null"}

    def _items(self, node: yaml.Node | None) -> list[yaml.Node]:
        if node is None:
            return []
        if not isinstance(node, yaml.SequenceNode):
            raise ConfigError(f"{self._place(node)} must be a list: begin each item with a dash and a space, on a line of its own")
        return list(node.value)

    def _text(self, node: yaml.Node | None) -> str:
        if node is None:
            return ""
        if not isinstance(node, yaml.ScalarNode):
            raise ConfigError(f"{self._place(node)} must be one value: put it in quotes")
        # A line with too much indentation becomes a part of the value above it. Names and addresses are printed, and it may be a password.
        if node.start_mark.line != node.end_mark.line or "secretKey:" in node.value:
            remedy = "write each value on one line, indent the keys of an account alike, and put a space after each colon"
            raise ConfigError(f"{self._place(node)} has a value that continues into another line or key: {remedy}")
        return str(node.value)

    def _place(self, node: yaml.Node) -> str:
        return f"{self.name} line {node.start_mark.line + 1}"


def _is_ambiguous(node: yaml.Node) -> bool:
    return node.tag != f"{TAG}str" and re.fullmatch(r"-?[1-9][0-9]*", str(node.value)) is None
