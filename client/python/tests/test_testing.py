"""What the package offers for the tests of applications."""

from __future__ import annotations

import asyncio
import os
import pickle
import socket
from typing import Any

import pytest
import raftlock
from raftlock.testing import AsyncStubClient, Server, StubClient


def test_the_stub_grants_denies_and_loses() -> None:
    events: list[raftlock.LockEvent] = []
    with StubClient(on_event=events.append) as stub:
        with pytest.raises(raftlock.LockLost), stub.lock("k") as first:
            assert stub.is_held("k") and stub.lock("k").locked()
            stub.lose("k")
        stub.deny("k")
        assert stub.lock("k").acquire() is None
        stub.grant("k")
        locker: raftlock.Locker = stub
        tokens: list[int] = []
        assert locker.once("k", lambda guard: tokens.append(guard.token), keep=60)
        assert tokens[0] > first.token and not stub.is_held("k")
    kinds = [(event.kind, event.cause) for event in events]
    assert kinds == [("acquired", ""), ("lost", "expired"), ("failed", ""), ("acquired", ""), ("released", "")]


def test_the_stub_cancels_a_task_that_loses_its_lock() -> None:
    stub = AsyncStubClient()

    async def work(locker: raftlock.AsyncLocker) -> None:
        async with locker.lock("k"):
            stub.lose("k")
            await asyncio.Event().wait()

    with pytest.raises(raftlock.LockLost):
        asyncio.run(work(stub))


def test_errors_can_be_constructed_and_pickled() -> None:
    errors = [raftlock.NotAcquired("busy", holder="ann"), raftlock.AlreadyDone("done", owner="ann"), raftlock.LockLost(cause="revoked")]
    for error in errors:
        copy = pickle.loads(pickle.dumps(error))
        assert (vars(copy), str(copy)) == (vars(error), str(error))
    assert str(errors[0]) == "busy" and raftlock.NotAcquired().token is None


def test_the_fixture_runs_a_real_server() -> None:
    with Server() as server, raftlock.Client(server.endpoints) as client, client.lock("k"):
        assert client.lock("k").acquire(blocking=False) is None
    with pytest.raises(raftlock.Unavailable):
        raftlock.Client(server.endpoints, connect_timeout=0.2).get("k")


def test_the_fixture_ignores_the_applications_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("NODE_ID", "web-1")
    monkeypatch.setenv("CLUSTER_NODES", "not a list of servers")
    with Server() as server, raftlock.Client(server.endpoints) as client:
        assert not client.lock("k").locked()


def test_the_fixture_runs_on_a_host_without_ipv4(monkeypatch: pytest.MonkeyPatch) -> None:
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        if os.environ.get("CI") == "true":
            raise
        pytest.skip("this host has no IPv6 loopback")

    class WithoutIpv4(socket.socket):
        def bind(self, address: Any) -> None:
            if self.family == socket.AF_INET:
                raise OSError("Cannot assign requested address")
            super().bind(address)

    monkeypatch.setattr(socket, "socket", WithoutIpv4)
    with Server() as server, raftlock.Client(server.endpoints) as client, client.lock("k"):
        assert server.endpoints.startswith("[::1]:")


@pytest.mark.parametrize(("program", "why"), [("no-such-raftlock", "set RAFTLOCK_PROGRAM"), ("false", "exited with code 1")])
def test_the_fixture_says_why_it_cannot_start(program: str, why: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAFTLOCK_PROGRAM", program)
    with pytest.raises((FileNotFoundError, RuntimeError), match=why):
        Server()


def test_explicit_tls_settings_override_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAFTLOCK_TLS", "missing")
    with pytest.raises(raftlock.InvalidArgument, match="invalid PEM data"):
        raftlock.Client("127.0.0.1:1", tls_ca_pem=b"")
    with pytest.raises(raftlock.InvalidArgument, match="cannot be combined"):
        raftlock.Client("127.0.0.1:1", tls="certs", tls_system_roots=True)
