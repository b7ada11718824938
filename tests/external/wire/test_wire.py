"""Every server gives the same responses and errors over gRPC, JSON and Connect."""

import json
import ssl
from http.client import HTTPConnection, HTTPSConnection

import pytest
from clients import Connect, Grpc, Http, Json, messages
from connectrpc.compat import google_protobuf_json_codec
from connectrpc.errors import ConnectError
from raftlock_harness import PATIENT_ELECTIONS, WAIT_SECONDS, Cluster, Rig, attempt, run, until
from raftlock_harness.namespaces import ip, private_loopback

#: Method, body, headers, and the response's HTTP status and text.
MISTAKES: list[tuple[str, str, dict[str, str], int, str]] = [
    ("Lock", '{"resourceId":', {}, 400, "EOF while parsing"),
    ("Lock", '{"resource":"a"}', {}, 400, "unrecognized field name 'resource'"),
    ("Lock", '{"resourceId":"a","clientId":""}', {}, 400, "client_id"),
    ("Lock", '{"resourceId":"a","clientId":"b","mode":"shared"}', {}, 400, "mode must be one of MODE_EXCLUSIVE, MODE_SHARED, MODE_PERMITS"),
    ("Lock", '"' + 70_000 * "a" + '"', {}, 413, "65536 bytes"),
    ("Lok", "{}", {}, 404, "unknown method /raftlock.v1.RaftLock/Lok"),
    ("Session", "{}", {}, 404, "use gRPC"),
    ("ListLocks", "{}", {"host": "raftlock.example.com"}, 403, "raftlock.example.com"),
    ("ListLocks", "{}", {"origin": "http://localhost"}, 403, "origin"),
    ("ListLocks", "{}", {"content_encoding": "br"}, 415, "br"),
    ("ListLocks", "{}", {"content_type": "text/plain"}, 415, "application/json"),
    ("ListLocks", "{}", {"content_type": "application/grpc", "host": "raftlock.example.com"}, 415, "HTTP/2"),
    ("ListLocks", "{}", {"connect_timeout_ms": "soon"}, 400, "connect-timeout-ms"),
]

#: No lease expires during a test.
TTL_SECONDS = 600


@pytest.fixture(scope="module")
def cluster(shared_rig: Rig) -> Cluster:
    return shared_rig.cluster(*PATIENT_ELECTIONS)


@pytest.fixture(params=[0, 1, 2], ids=["n1", "n2", "n3"])
def address(request: pytest.FixtureRequest, cluster: Cluster) -> str:
    return cluster[int(request.param)].address


def expect(response: Json, **fields: object) -> None:
    assert {name: response.get(name) for name in fields} == fields, response


def use_every_call(client: Grpc | Http | Connect) -> int:
    """Returns the fencing token."""
    lock = {"resource_id": "job-123", "client_id": "worker-42", "ttl_seconds": TTL_SECONDS}
    locked = client.call("Lock", lock)
    expect(locked, success=True, message="Lock acquired")
    token = locked["fencing_token"]
    expect(client.call("Lock", lock), success=None, holder="worker-42")
    expect(client.call("Lock", {**lock, "client_id": "worker-7"}), success=None, holder="worker-42", holder_count=1)
    expect(client.call("Renew", {**lock, "ttl_seconds": 2 * TTL_SECONDS}), success=True)
    hold = {"resource_id": "job-123", "client_id": "worker-42", "fencing_token": token}
    expect(client.call("Annotate", {**hold, "metadata": {"step": "2"}, "sequence": 1}), success=True)
    [holder] = client.call("GetLock", {"resource_id": "job-123"})["holders"]
    expect(holder, owner="worker-42", fencing_token=token, metadata={"step": "2"})
    expect(client.call("ListLocks", {"prefix": "job-"})["locks"][0], resource_id="job-123", owner="worker-42")
    expect(client.call("Revoke", {**hold, "client_id": "ann", "reason": "stuck"}), success=True, holder="worker-42")
    expect(client.call("Unlock", {"resource_id": "job-123", "client_id": "worker-42"}), success=True, message="Lock released")
    return int(token)


def test_every_call_works_with_every_client_on_every_server(cluster: Cluster) -> None:
    tokens = [use_every_call(kind(address)) for address in cluster.addresses for kind in (Grpc, Http, Connect)]
    assert tokens == sorted(set(tokens))


def test_an_error_names_the_mistake(address: str) -> None:
    for method, body, headers, status, text in MISTAKES:
        got = Http(address).send(f"RaftLock/{method}", body, **headers)
        assert got[0] == status and text in got[1]["message"], (method, headers, got)
    with pytest.raises(ConnectError, match="client_id") as rejected:
        Connect(address).call("Lock", {"resource_id": "job-123", "client_id": "", "ttl_seconds": TTL_SECONDS})
    assert rejected.value.code.value == "invalid_argument"
    connection = Http(address).connection
    connection.request("GET", "/raftlock.v1.RaftLock/GetLock")
    response = connection.getresponse()
    assert (response.status, response.getheader("allow")) == (405, "POST")


def test_status_is_served_as_json(address: str) -> None:
    status, response = Http(address).send("Admin/Status", "{}")
    assert status == 200 and response["node"]["address"] == address, response


def test_json_has_empty_fields_and_accepts_a_kubernetes_host_name(address: str) -> None:
    status, response = Http(address).send("RaftLock/GetLock", '{"resourceId":"free"}', host="raftlock.default.svc")
    assert status == 200 and (response["holders"], response["holderCount"]) == ([], 0), response


def join_queue(waiter: Http, observer: Http) -> Json:
    """The observer acquires the lock `busy`, and the waiter requests it. Returns the request that releases the lock."""
    hold = {"resource_id": "busy", "client_id": "holder"}
    token = observer.call("Lock", {**hold, "ttl_seconds": TTL_SECONDS})["fencing_token"]
    waiter.post("RaftLock/Lock", json.dumps({"resourceId": "busy", "clientId": "waiter", "ttlSeconds": TTL_SECONDS, "waitMs": 600_000}))
    wait_for_queue(observer, 1)
    return {**hold, "fencing_token": token}


def wait_for_queue(observer: Http, length: int) -> None:
    until(f"the queue has {length} waiters", lambda: observer.call("GetLock", {"resource_id": "busy"}).get("queue_length", 0) == length)


def test_a_waiter_that_disconnects_leaves_the_queue(address: str) -> None:
    waiter, observer = Http(address), Http(address)
    release = join_queue(waiter, observer)
    waiter.connection.close()
    wait_for_queue(observer, 0)
    observer.call("Unlock", release)
    assert "holders" not in observer.call("GetLock", {"resource_id": "busy"})


def test_a_waiter_whose_machine_dies_leaves_the_queue(rig: Rig) -> None:
    with private_loopback():
        ip("address add 10.9.9.9/32 dev lo")
        address = rig.cluster(*PATIENT_ELECTIONS)[0].address
        waiter, observer = Http(address), Http(address)
        waiter.connection = HTTPConnection(address, source_address=("10.9.9.9", 0))
        join_queue(waiter, observer)
        ip("address del 10.9.9.9/32 dev lo")
        wait_for_queue(observer, 0)


@pytest.mark.parametrize("options", [{}, {"codec": google_protobuf_json_codec()}], ids=["protobuf", "json"])
def test_a_connect_client_watches_a_lock(address: str, options: Json) -> None:
    client, lock = Connect(address, **options).client, {"resource_id": "watched", "client_id": "me"}
    states = client.watch(messages.WatchRequest(resource_id="watched"))
    next(states)
    token = int(Http(address).call("Lock", {**lock, "ttl_seconds": TTL_SECONDS})["fencing_token"])
    assert any(holder.fencing_token == token for state in states for lock in state.locks for holder in lock.holders)
    states.close()
    Http(address).call("Unlock", lock)
    with pytest.raises(ConnectError) as rejected:
        next(client.watch(messages.WatchRequest()))
    assert rejected.value.code.value == "invalid_argument"


def test_json_needs_the_same_permissions_as_grpc(rig: Rig) -> None:
    made = attempt("raftlock", "token", "billing")
    hashed = next(line for line in made.stderr.splitlines() if line.startswith("tokens"))
    (rig.dir / "auth.toml").write_text(f'[billing]\n{hashed}\nlock = ["payment:*"]\n')
    address = rig.cluster("--auth=auth.toml", *PATIENT_ELECTIONS)[0].address

    def lock(name: str, auth_token: str) -> tuple[int, Json]:
        request = {"resourceId": name, "clientId": "me", "ttlSeconds": TTL_SECONDS}
        return Http(address).send("RaftLock/Lock", json.dumps(request), authorization=f"Bearer {auth_token.strip()}")

    status, response = lock("payment:1", made.stdout)
    assert status == 200 and response["success"], response
    status, response = lock("job", made.stdout)
    assert status == 403 and response["code"] == "permission_denied" and "job" in response["message"], response
    status, response = lock("payment:1", "wrong")
    assert status == 401 and response["code"] == "unauthenticated", response


def test_http_1_works_over_tls_with_any_name_in_the_certificate(rig: Rig) -> None:
    run("raftlock", "cert", rig.dir / "tls", "--node", "n1", "--client", "me", "--also", "locks.example.com")
    context = ssl.create_default_context(cafile=rig.dir / "tls/me/ca.crt")
    context.load_cert_chain(rig.dir / "tls/me/tls.crt", rig.dir / "tls/me/tls.key")
    context.set_alpn_protocols(["http/1.1"])
    server = rig.server("--tls=tls/n1", tls=context)
    server.wait_until_ready()
    client = Http(server.address)
    client.connection = HTTPSConnection(server.address, timeout=WAIT_SECONDS, context=context)
    status, response = client.send("RaftLock/ListLocks", "{}", host="locks.example.com")
    assert status == 200, response
