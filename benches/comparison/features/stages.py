"""The servers that an interface uses, and the direct calls that prepare and observe a measurement."""

import base64
import contextlib
import http.client
import json
from collections.abc import Iterator, Sequence
from typing import Any

from ..clusters import PROBE_SECS_MAX, Cluster, Etcd, Gateway, call
from ..processes import HOST, Failure, output

Request = dict[str, object]

#: Longer than all measurements of one interface.
LEASE_MS = 600_000
BATCH_OPERATIONS_MAX = 256


class GatewayWithTls(Gateway):
    """Accepts clients with and without TLS."""

    def start(self) -> None:
        output(self.program, "cert", self.directory / "certs", f"--node={HOST}", "--client=bench")
        self.server_flags = [f"--tls={self.directory}/certs/{HOST}", "--tls-optional"]
        super().start()


class Stage:
    def __init__(self, cluster: Cluster, port: int, http_port: int) -> None:
        self.cluster = cluster
        #: The leader's port.
        self.port = port
        self.connection = http.client.HTTPConnection(HOST, http_port, timeout=PROBE_SECS_MAX)

    def commits(self) -> int | None:
        raise NotImplementedError

    def hold(self, names: Sequence[str], options: Request | None = None) -> list[str]:
        """Acquires the locks, and returns their fencing tokens. With `options`, a name can occur several times."""
        raise NotImplementedError

    def free(self, name: str) -> None:
        raise NotImplementedError

    def holder_key(self, name: str) -> str:
        """What to hold, so that the interface must wait for this lock."""
        return name

    def waiters(self, name: str) -> int:
        raise NotImplementedError

    def prefix_watch(self, prefix: str) -> tuple[str, Request]:
        """The path and the body of a request."""
        raise NotImplementedError

    @contextlib.contextmanager
    def new_prefix_watches(self, prefix: str, count: int) -> Iterator[None]:
        """Requests the watches, and does not wait for their responses."""
        path, request = self.prefix_watch(prefix)
        with contextlib.ExitStack() as stack:
            for _ in range(count):
                connection = stack.enter_context(contextlib.closing(http.client.HTTPConnection(HOST, self.connection.port)))
                connection.request("POST", path, json.dumps(request).encode(), {"content-type": "application/json"})
            yield


class RaftLockStage(Stage):
    def __init__(self, cluster: Gateway) -> None:
        leader = cluster.leader()
        super().__init__(cluster, leader, leader)
        self.program, self.gateway_port = cluster.program, cluster.port

    def commits(self) -> int:
        return int(call(self.connection, "Admin/Status", {})["counters"]["batches"])

    def hold(self, names: Sequence[str], options: Request | None = None) -> list[str]:
        locks: list[Request] = [
            {"resourceId": name, "clientId": f"stage-{number if options else 0}", "ttlMs": LEASE_MS, **(options or {})}
            for number, name in enumerate(names)
        ]
        return [grant["fencingToken"] for grant in call_all(self.connection, "Lock", locks)]

    def free(self, name: str) -> None:
        call_all(self.connection, "Unlock", [{"resourceId": name, "clientId": "stage-0"}])

    def revoke(self, name: str, token: str) -> None:
        call_all(self.connection, "Revoke", [{"resourceId": name, "clientId": "stage-0", "fencingToken": token}])

    def waiters(self, name: str) -> int:
        return int(call(self.connection, "RaftLock/GetLock", {"resourceId": name}).get("queueLength", 0))

    def prefix_watch(self, prefix: str) -> tuple[str, Request]:
        return "/raftlock.v1.RaftLock/Watch", {"prefix": prefix}


class EtcdStage(Stage):
    """Uses a key in place of a lock."""

    def __init__(self, cluster: Etcd) -> None:
        (leader,) = cluster.targets()
        super().__init__(cluster, leader, cluster.http_ports[cluster.ports.index(leader)])

    def commits(self) -> None:
        return None

    def hold(self, names: Sequence[str], options: Request | None = None) -> list[str]:
        if options:
            raise NotImplementedError
        return [self.post("kv/put", {"key": encoded(name), "value": encoded("stage")})["header"]["revision"] for name in names]

    def free(self, name: str) -> None:
        self.post("kv/deleterange", {"key": encoded(name)})

    def holder_key(self, name: str) -> str:
        return f"{name}/0"

    def waiters(self, name: str) -> int:
        """The holder has a key too."""
        return int(self.post("kv/range", key_range(f"{name}/") | {"count_only": True}).get("count", 0)) - 1

    def prefix_watch(self, prefix: str) -> tuple[str, Request]:
        return "/v3/watch", {"create_request": key_range(prefix)}

    def post(self, method: str, request: Request) -> Any:
        self.connection.request("POST", f"/v3/{method}", json.dumps(request).encode())
        return json.load(self.connection.getresponse())


def call_all(connection: http.client.HTTPConnection, method: str, requests: Sequence[Request]) -> list[Any]:
    """Sends one request as a plain call, and several as batches. Fails unless all succeed."""
    if len(requests) == 1:
        responses = [call(connection, f"RaftLock/{method}", requests[0])]
    else:
        starts = range(0, len(requests), BATCH_OPERATIONS_MAX)
        responses = [each for at in starts for each in batch(connection, method.lower(), requests[at : at + BATCH_OPERATIONS_MAX])]

    for response in responses:
        if not response.get("success"):
            raise Failure(f"{method} failed: {response}")
    return responses


def batch(connection: http.client.HTTPConnection, operation: str, requests: Sequence[Request]) -> list[Any]:
    body = json.dumps({"operations": [{operation: request} for request in requests]}).encode()
    connection.request("POST", "/raftlock.v1.RaftLock/Batch", body, {"content-type": "application/json"})
    results = [result for line in connection.getresponse().read().splitlines() for result in json.loads(line)["results"]]
    return [result.get(operation, result) for result in sorted(results, key=lambda result: result.get("index", 0))]


def encoded(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def key_range(prefix: str) -> Request:
    return {"key": encoded(prefix), "range_end": encoded(prefix[:-1] + chr(ord(prefix[-1]) + 1))}
