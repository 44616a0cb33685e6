"""`@message`: makes a protobuf class from an annotated class. So one text is both the schema and its types.

Rejected: generated modules. They enter the process-wide pool of descriptors, where the official Python client has the same names.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, TypeAlias, TypeVar, dataclass_transform, get_args, get_origin, get_type_hints

from google.protobuf import descriptor_pool, message_factory
from google.protobuf.descriptor_pb2 import EDITION_2023, DescriptorProto, FileDescriptorProto
from google.protobuf.descriptor_pb2 import FieldDescriptorProto as Field

if TYPE_CHECKING:
    from google.protobuf.message import Message as Proto

    Int64: TypeAlias = int
else:
    Proto = object
    Int64 = type("Int64", (int,), {})

__all__ = ["Int64", "Proto", "field", "message"]

P = TypeVar("P", bound=Proto)
_POOL = descriptor_pool.DescriptorPool()
_SCALARS = {bool: "BOOL", int: "INT32", Int64: "INT64", float: "FLOAT", str: "STRING", bytes: "BYTES"}
"""An enum is an int32 on the wire."""


def field(number: int) -> Any:
    return number


@dataclass_transform(kw_only_default=True)
def message(declared: type[P]) -> type[P]:
    """Each field that was set is sent, and `HasField` knows it. So an optional field and a member of a oneof need no mark."""
    name = declared.__name__
    file = FileDescriptorProto(name=name, syntax="editions", edition=EDITION_2023)
    described = file.message_type.add(name=name)
    for attribute, kind in get_type_hints(declared).items():
        _describe(file, described, attribute, getattr(declared, attribute), kind)
    _POOL.Add(file)
    made: Any = message_factory.GetMessageClass(_POOL.FindMessageTypeByName(name))
    return made  # type: ignore[no-any-return]  # it has the fields of `declared`


def _describe(file: FileDescriptorProto, owner: DescriptorProto, name: str, number: int, kind: Any) -> None:
    container = get_origin(kind)
    one = owner.field.add(name=name, number=number, label=Field.LABEL_REPEATED if container else Field.LABEL_OPTIONAL)
    if container is Mapping:
        entry = owner.nested_type.add(name=f"{name.title().replace('_', '')}Entry", options={"map_entry": True})
        _describe(file, entry, "key", 1, get_args(kind)[0])
        _describe(file, entry, "value", 2, get_args(kind)[1])
        one.type = Field.TYPE_MESSAGE
        one.type_name = entry.name
    elif (item := get_args(kind)[0] if container else kind) in _SCALARS:
        one.type = Field.Type.Value(f"TYPE_{_SCALARS[item]}")
    else:
        one.type = Field.TYPE_MESSAGE
        one.type_name = item.__name__
        if item.__name__ not in file.dependency:
            file.dependency.append(item.__name__)
