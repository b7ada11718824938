"""The page beside a million locks, and how long an overview takes there."""

import contextlib
import os
import queue
from collections.abc import Iterator
from typing import Any

import grpc
from cluster import Cluster
from google.protobuf import descriptor_pb2, message_factory
from playwright.sync_api import Page
from raftlock_harness import ROOT

SESSIONS, REQUESTS, NAMES = 1000, 20, 50  # a million: so many names in a request fill the table in seconds
DAY_MS = 86_400_000  # the longest lease, so that nothing must be renewed
OVERVIEW_MS_MAX = 100
DESCRIPTOR = ROOT / "proto/src/gen/descriptor.bin"


@contextlib.contextmanager
def a_million_locks(cluster: Cluster, waited_for: int, minutes: int) -> Iterator[None]:
    """Holds them on one session stream, for these minutes and some more."""
    messages: dict[str, Any] = message_factory.GetMessages(descriptor_pb2.FileDescriptorSet.FromString(DESCRIPTOR.read_bytes()).file)
    request, response = messages["raftlock.v1.SessionRequest"], messages["raftlock.v1.SessionResponse"]
    requests: queue.Queue[Any] = queue.Queue(1)
    with grpc.insecure_channel(cluster.clients[0], [("grpc.enable_http_proxy", 0)]) as channel:
        session = channel.stream_stream("/raftlock.v1.RaftLock/Session", request.SerializeToString, response.FromString)
        events = (event for answer in session(iter(requests.get, None), timeout=60 * (minutes + 10)) for event in answer.events)

        def take(owner: str, groups: list[list[str]], outcome: str) -> None:
            opening = {"key": 1, "secret": os.urandom(16), "owner": owner, "ttl_ms": DAY_MS, "number": 1, "attachment": 1}
            requests.put(request(ops=[{"open": opening}]))
            opened = next(events)
            assert opened.HasField("opened"), opened
            each = {"session": opened.opened.session, "acked": 1, "wait_forever": True}
            requests.put(request(ops=[{"acquire": {"ticket": at, "names": names, **each}} for at, names in enumerate(groups, 1)]))
            for _ in groups:
                answer = next(events)
                assert answer.outcome.HasField(outcome), answer

        for at in range(SESSIONS):
            take(f"holder-{at}", [[f"held-{at}-{group}-{name}" for name in range(NAMES)] for group in range(REQUESTS)], "granted")
        for at in range(waited_for):
            take(f"waiter-{at}", [[f"held-{SESSIONS - 1 - at}-0-0"]], "queued")
        yield


def overview_times(page: Page) -> list[float]:
    """Milliseconds from the page's request until it has read the answer, 21 times."""
    once = """async () => {
        const began = performance.now(), view = await call("overview", { prefix: "" });
        if (!view.locks.length) throw new Error(view.message);
        return performance.now() - began;
    }"""
    return [page.evaluate(once) for _ in range(21)]
