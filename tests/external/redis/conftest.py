"""The servers that all tests share. Each test uses its own lock names."""

import uuid

import pytest
from raftlock_harness import PATIENT_ELECTIONS, Cluster, Rig, Service
from redis_server import start_redis


@pytest.fixture(scope="session")
def cluster(shared_rig: Rig) -> Cluster:
    return shared_rig.cluster(*PATIENT_ELECTIONS)


@pytest.fixture(scope="session")
def gateway(shared_rig: Rig, cluster: Cluster) -> Service:
    return shared_rig.gateway(cluster)


@pytest.fixture(scope="session")
def other_gateway(shared_rig: Rig, cluster: Cluster) -> Service:
    return shared_rig.gateway(cluster[::-1])


@pytest.fixture(scope="session")
def real_redis(shared_rig: Rig) -> Service:
    return start_redis(shared_rig, 'save ""')


@pytest.fixture
def name() -> str:
    return f"job-{uuid.uuid4().hex}"
