"""redis-py's `Sentinel`, with gateways as its sentinels."""

from contextlib import closing, suppress
from dataclasses import replace
from typing import Any

import redis
from raftlock_harness import RAFTLOCK, WAIT_SECONDS, Cluster, Proxy, Rig, Service, run, until
from redis_server import ask

SERVICE = "mymaster"
TTL_SECONDS = 600


def connect(addresses: list[tuple[str, int]], **options: Any) -> Any:
    options["socket_timeout"] = WAIT_SECONDS
    return redis.Sentinel(addresses, sentinel_kwargs=options, **options)


def test_a_client_moves_from_a_partitioned_gateway_and_keeps_its_lock(rig: Rig, cluster: Cluster, gateway: Service, name: str) -> None:
    with closing(Proxy()) as proxy:
        first = rig.gateway([replace(server, port=proxy.listen_for(server.port)) for server in cluster])
        sentinel = connect([(each.host, each.port) for each in (first, gateway)])
        lock = sentinel.master_for(SERVICE).lock(name, timeout=TTL_SECONDS)
        assert lock.acquire(blocking=False)
        assert sentinel.discover_master(SERVICE) == (first.host, first.port)

        def renew() -> bool:
            with suppress(redis.ResponseError, redis.ConnectionError):
                return bool(lock.reacquire())
            return False

        with proxy.isolate(first.process.pid, port=0):
            until("the client renews its lock", renew)
            assert sentinel.discover_master(SERVICE) == (gateway.host, gateway.port)
            assert ask(first.port, "PING").error_code == "NOLEADER"
            lock.release()
        until("the gateway recovers", lambda: ask(first.port, "PING").data == b"PONG")


def test_the_primary_has_the_hostname_of_its_certificate(rig: Rig, cluster: Cluster, name: str) -> None:
    certs = rig.dir / "gateway-certs"
    run(RAFTLOCK, "cert", certs, "--node", "localhost")
    gateway = rig.gateway(cluster, "--listen-tls", certs / "localhost")
    sentinel = connect([("localhost", gateway.port)], ssl=True, ssl_ca_certs=certs / "ca.crt", ssl_check_hostname=True)
    lock = sentinel.master_for(SERVICE).lock(name, timeout=TTL_SECONDS)
    assert lock.acquire(blocking=False)
    lock.release()
    assert sentinel.discover_master(SERVICE) == ("localhost", gateway.port)
