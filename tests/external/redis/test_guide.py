"""The guide's examples, exactly as printed: each holds the lock in RaftLock, under the name that the guide gives, and releases it."""

import json
import sys
from collections.abc import Sequence
from pathlib import Path

import pytest
from frameworks import django_app, laravel_app
from guide import section, snippets
from raftlock_harness import PATIENT_ELECTIONS, RAFTLOCK, Cluster, Rig, Service, run


def list_command(cluster: Cluster) -> list[str]:
    return [str(RAFTLOCK), "list", "--json", "--endpoints", cluster[0].address]


def document_locks(listing: str) -> list[str]:
    names = [lock["name"] for lock in json.loads(listing)]
    return [name for name in names if "document:42" in name]


def check_example(heading: str, command: Sequence[object], cluster: Cluster) -> None:
    """Runs an example whose `save()` prints the output of `raftlock list`."""
    [name] = document_locks(run(*command))
    assert f"`{name}`" in section(heading)
    assert document_locks(run(*list_command(cluster))) == []


def test_quick_start(cluster: Cluster, gateway: Service) -> None:
    [example] = snippets("Quick start", "python", gateway)
    save = f"import subprocess\ndef save(): subprocess.run({list_command(cluster)})\n"
    check_example("Quick start", [sys.executable, "-c", save + example], cluster)


def test_django_lock_survives_clearing_the_cache(cluster: Cluster, gateway: Service, real_redis: Service, tmp_path: Path) -> None:
    _, example = snippets("Django", "python", gateway)
    save = f"""
def save():
    import subprocess
    from django.core.cache import cache

    cache.set("page", "cached")
    assert cache.get("page") == "cached"
    cache.clear()
    subprocess.run({list_command(cluster)})
"""
    request = "assert save_document(None).status_code == 200"
    check_example("Django", [*django_app(tmp_path / "app", real_redis, gateway), save + example + request], cluster)


def test_django_responds_when_the_lock_is_stuck_and_in_an_outage(rig: Rig, real_redis: Service, tmp_path: Path) -> None:
    cluster = rig.cluster(*PATIENT_ELECTIONS, size=1)
    gateway = rig.gateway(cluster)
    _, example = snippets("Django", "python", gateway)
    request = [*django_app(tmp_path / "app", real_redis, gateway), f"{example}print(save_document(None).status_code)"]

    run(RAFTLOCK, "lock", ":1:document:42", "--ttl=10m", "--id=test", "--endpoints", cluster.endpoints)
    assert run(*request) == "503\n"

    run(RAFTLOCK, "unlock", ":1:document:42", "--id=test", "--endpoints", cluster.endpoints)
    with cluster.frozen():
        assert run(*request) == "503\n"


@pytest.mark.parametrize("client", ["phpredis", "predis"])
def test_laravel_lock_survives_clearing_the_cache(
    client: str, cluster: Cluster, gateway: Service, real_redis: Service, tmp_path: Path
) -> None:
    *_, example = snippets("Laravel", "php", gateway)
    save = f"""
function save() {{
    Cache::put('page', 'cached');
    Cache::get('page') === 'cached' or exit(1);
    Cache::flush();
    proc_close(proc_open({list_command(cluster)}, [], $pipes));
}}
"""
    check_example("Laravel", [*laravel_app(tmp_path, client, real_redis, gateway), save + example], cluster)


@pytest.mark.parametrize("client", ["phpredis", "predis"])
def test_laravel_does_not_mistake_a_rejection_for_a_held_lock(
    client: str, name: str, gateway: Service, real_redis: Service, tmp_path: Path
) -> None:
    without_ttl = f"try {{ var_dump(Cache::lock('{name}')->get()); }} catch (Exception $error) {{ echo $error->getMessage(); }}"
    message = run(*laravel_app(tmp_path, client, real_redis, gateway), without_ttl)
    assert message.startswith("NOTALOCK ") and "--ttl-if-missing" in message


def test_django_locks_with_cache_add(name: str, gateway: Service, real_redis: Service, tmp_path: Path) -> None:
    code = f"""
from django.core.cache import caches

locks = caches["locks"]
print(locks.add({name!r}, "locked", 600), locks.add({name!r}, "locked", 600), locks.touch({name!r}, 900))
print(locks.delete({name!r}), locks.add({name!r}, "locked", 600))
"""
    assert run(*django_app(tmp_path / "app", real_redis, gateway), code).split() == ["True", "False", "True", "True", "True"]
