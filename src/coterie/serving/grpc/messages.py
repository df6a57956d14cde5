"""Builds the protobuf messages of both protocols at import, with only the fields that we use.

Only numbers and types reach the wire, so the names are our own. Generated code would need a
matching version of protobuf, and would clash with that of Triton's client or of TensorFlow.
"""

from __future__ import annotations

import re
from typing import Any

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

# A field has a number, a type and a name. After the type, [] marks a list, {} a map with string
# keys, and ? one of several alternatives. Metadata has the names of the HTTP routes' JSON.
_MESSAGES = """
Empty:
Flag: 1 bool value
HealthRequest: 1 string service
Health: 1 int32 status
Model: 1 string name, 2 string version
Server: 1 string name, 2 string version, 3 string[] extensions
Metadata: 1 string name, 2 string[] versions, 3 string platform, 4 Tensor[] inputs,
    5 Tensor[] outputs
ConfigResponse: 1 Config config
Config: 1 string name, 2 string platform, 4 int32 max_batch_size, 5 ConfigInput[] input,
    6 ConfigOutput[] output
ConfigInput: 1 string name, 2 TritonType data_type, 4 int64[] dims
ConfigOutput: 1 string name, 2 TritonType data_type, 3 int64[] dims
InferRequest: 1 string name, 2 string version, 3 string id, 4 Parameter{} parameters,
    5 Tensor[] inputs, 6 Output[] outputs, 7 bytes[] raw_input_contents
InferResponse: 1 string model_name, 2 string model_version, 3 string id, 4 Parameter{} parameters,
    5 Tensor[] outputs, 6 bytes[] raw_output_contents
Tensor: 1 string name, 2 string datatype, 3 int64[] shape, 5 Contents contents
Contents: 1 bool[] bool, 2 int32[] int32, 3 int64[] int64, 4 uint32[] uint32, 5 uint64[] uint64,
    6 float[] fp32, 7 double[] fp64, 8 bytes[] bytes
Output: 1 string name, 2 Parameter{} parameters
Parameter: 1 bool? flag, 2 int64? integer, 3 string? text, 4 double? number, 5 uint64? unsigned

ModelSpec: 1 string name, 2 Version version, 3 string signature_name, 4 string version_label
Version: 1 int64 value
PredictRequest: 1 ModelSpec model_spec, 2 TfTensor{} inputs, 3 string[] output_filter
PredictResponse: 1 TfTensor{} outputs, 2 ModelSpec model_spec
TfTensor: 1 TfType dtype, 2 Shape tensor_shape, 4 bytes tensor_content, 5 float[] fp32,
    6 double[] fp64, 7 int32[] int32, 8 bytes[] bytes, 10 int64[] int64, 11 bool[] bool,
    13 int32[] fp16, 16 uint32[] uint32, 17 uint64[] uint64
Shape: 2 Dimension[] dim
Dimension: 1 int64 size
SpecRequest: 1 ModelSpec model_spec
Statuses: 1 Status[] model_version_status
Status: 1 int64 version, 2 State state, 3 Empty status
SignatureResponse: 1 ModelSpec model_spec, 2 PackedSignatures{} metadata
PackedSignatures: 1 string type_url, 2 Signatures value
Signatures: 1 Signature{} signature_def
Signature: 1 TensorInfo{} inputs, 2 TensorInfo{} outputs, 3 string method_name
TensorInfo: 1 string name, 2 TfType dtype, 3 Shape tensor_shape
"""
_ENUMS = {
    "TritonType": "0 TYPE_INVALID, 1 TYPE_BOOL, 2 TYPE_UINT8, 3 TYPE_UINT16, 4 TYPE_UINT32, "
    "5 TYPE_UINT64, 6 TYPE_INT8, 7 TYPE_INT16, 8 TYPE_INT32, 9 TYPE_INT64, 10 TYPE_FP16, "
    "11 TYPE_FP32, 12 TYPE_FP64, 13 TYPE_STRING",
    "TfType": "0 DT_INVALID, 1 DT_FLOAT, 2 DT_DOUBLE, 3 DT_INT32, 4 DT_UINT8, 5 DT_INT16, "
    "6 DT_INT8, 7 DT_STRING, 9 DT_INT64, 10 DT_BOOL, 17 DT_UINT16, 19 DT_HALF, 22 DT_UINT32, "
    "23 DT_UINT64",
    "State": "0 UNKNOWN, 30 AVAILABLE",
}


def _add_field(message: Any, number: str, kind: str, mark: str, name: str) -> None:
    label = "LABEL_REPEATED" if mark in ("[]", "{}") else "LABEL_OPTIONAL"
    field = message.field.add(name=name, number=int(number), label=label)
    if mark == "{}":
        entry = message.nested_type.add(name=f"{name.title().replace('_', '')}Entry")
        entry.options.map_entry = True
        _add_field(entry, "1", "string", "", "key")
        _add_field(entry, "2", kind, "", "value")
        kind = f"{message.name}.{entry.name}"
    if mark == "?":
        field.oneof_index = 0
        if not message.oneof_decl:
            message.oneof_decl.add(name="choice")
    if kind.islower():
        field.type = field.Type.Value(f"TYPE_{kind.upper()}")
    else:
        field.type = field.TYPE_ENUM if kind in _ENUMS else field.TYPE_MESSAGE
        field.type_name = f".{kind}"


def _build_messages() -> dict[str, Any]:
    file = descriptor_pb2.FileDescriptorProto(name="coterie.proto", syntax="proto3")
    for name, values in _ENUMS.items():
        enum = file.enum_type.add(name=name)
        for number, value in map(str.split, values.split(",")):
            enum.value.add(name=value, number=int(number))
    for name, fields in re.findall(r"(\w+):(.*)", _MESSAGES.replace(",\n", ",")):
        message = file.message_type.add(name=name)
        for field in re.findall(r"(\d+) (\w+)(\S*) (\w+)", fields):
            _add_field(message, *field)
    pool = descriptor_pool.DescriptorPool()
    types = pool.AddSerializedFile(file.SerializeToString()).message_types_by_name
    return {name: message_factory.GetMessageClass(each) for name, each in types.items()}


MESSAGES = _build_messages()
