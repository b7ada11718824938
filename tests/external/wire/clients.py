"""Three clients of the unary API. Each takes and returns a message as a dictionary, with the field names of the .proto file."""

import http.client
import importlib
import json
import sys
import tempfile
from typing import Any

import grpc
from google.protobuf import descriptor_pb2, json_format, message_factory
from raftlock_harness import ROOT, WAIT_SECONDS, run

Json = dict[str, Any]


def generate() -> list[Any]:
    """Generates the messages and the Connect client from the .proto file, as a user would, and imports them."""
    with tempfile.TemporaryDirectory() as out:
        outputs = [f"--python_out={out}", f"--connectrpc_out={out}", "--connectrpc_opt=protobuf=google"]
        run(sys.executable, "-m", "grpc_tools.protoc", f"-I{ROOT / 'proto'}", *outputs, "raftlock/v1/raftlock.proto")
        sys.path.insert(0, out)
        return [importlib.import_module(f"raftlock.v1.raftlock_{kind}") for kind in ("pb2", "connect")]


messages, connect = generate()


class Grpc:
    """A generic gRPC client, with compression. Its messages come from the committed descriptor."""

    def __init__(self, address: str) -> None:
        files = descriptor_pb2.FileDescriptorSet.FromString((ROOT / "proto/src/gen/descriptor.bin").read_bytes())
        self._types = message_factory.GetMessages(files.file)
        self._channel = grpc.insecure_channel(address, compression=grpc.Compression.Gzip)

    def call(self, method: str, request: Json) -> Json:
        request_type, response_type = (self._types[f"raftlock.v1.{method}{kind}"] for kind in ("Request", "Response"))
        stub = self._channel.unary_unary(f"/raftlock.v1.RaftLock/{method}", request_type.SerializeToString, response_type.FromString)
        response = stub(json_format.ParseDict(request, request_type()), timeout=WAIT_SECONDS)
        return json_format.MessageToDict(response, preserving_proto_field_name=True)


class Http:
    """JSON over HTTP/1.1, as curl sends it. Responses have camelCase names, and requests may have either kind."""

    def __init__(self, address: str) -> None:
        self.connection = http.client.HTTPConnection(address, timeout=WAIT_SECONDS)

    def post(self, path: str, body: str, **headers: str) -> None:
        """Does not wait for the response."""
        headers = {"content-type": "application/json", **{name.replace("_", "-"): text for name, text in headers.items()}}
        self.connection.request("POST", f"/raftlock.v1.{path}", body, headers)

    def send(self, path: str, body: str, **headers: str) -> tuple[int, Json]:
        self.post(path, body, **headers)
        response = self.connection.getresponse()
        return response.status, json.loads(response.read())

    def call(self, method: str, request: Json) -> Json:
        status, response = self.send(f"RaftLock/{method}", json.dumps(request))
        assert status == 200, (status, response)
        message = json_format.ParseDict(response, getattr(messages, f"{method}Response")())
        return json_format.MessageToDict(message, preserving_proto_field_name=True)


class Connect:
    """The generated client, with its defaults: protobuf, compressed."""

    def __init__(self, address: str, **options: object) -> None:
        self.client = connect.RaftLockClientSync(f"http://{address}", timeout_ms=1000 * WAIT_SECONDS, **options)

    def call(self, method: str, request: Json) -> Json:
        name = "".join(f"_{letter.lower()}" if letter.isupper() else letter for letter in method).lstrip("_")
        message = json_format.ParseDict(request, getattr(messages, f"{method}Request")())
        return json_format.MessageToDict(getattr(self.client, name)(message), preserving_proto_field_name=True)
