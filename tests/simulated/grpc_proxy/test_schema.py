"""trmq's schema against the descriptors of the official Python client, in one process."""

from enum import IntEnum

import pytest
from google.protobuf.descriptor import FieldDescriptor

from trmq.grpc import schema as pb
from trmq.grpc.service import TABLE

pytestmark = pytest.mark.slow


@pytest.fixture
def official(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))  # the import opens a log file
    from rocketmq.grpc_protocol import service_pb2

    return service_pb2.DESCRIPTOR


def differences(ours, theirs):
    for field in ours.fields:
        other = theirs.fields_by_name.get(field.name)
        kind = other and (FieldDescriptor.TYPE_INT32 if other.enum_type else other.type)
        if other is None or (field.number, field.type, field.is_repeated) != (other.number, kind, other.is_repeated):
            yield field.full_name
        elif field.message_type:
            yield from differences(field.message_type, other.message_type)


def test_each_field_has_the_official_name_number_and_type(official):
    methods, found = official.services_by_name["MessagingService"].methods_by_name, []
    for rpc in TABLE:
        method = methods[rpc.name]
        found += differences(rpc.request.DESCRIPTOR, method.input_type)
        found += differences(getattr(pb, method.output_type.name, pb.Response).DESCRIPTOR, method.output_type)
        found += differences(pb.Response.DESCRIPTOR, method.output_type)
    assert found == []
    assert set(methods) - {rpc.name for rpc in TABLE} == {"PullMessage", "UpdateOffset", "GetOffset", "QueryOffset"}


def test_each_enum_has_the_official_values(official):
    kinds = [kind for kind in IntEnum.__subclasses__() if kind.__module__ == pb.__name__]
    assert pb.Code in kinds
    for kind in kinds:
        theirs = official.pool.FindEnumTypeByName(f"apache.rocketmq.v2.{kind.__name__}").values_by_name
        assert {one.name: one.value for one in kind} == {one.name: theirs[one.name].number for one in kind}
