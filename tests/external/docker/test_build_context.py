"""Checks .dockerignore with Docker and with Compose, which match its patterns differently."""

import json
import shutil
import tarfile
from pathlib import Path

import pytest
from raftlock_harness import ROOT, attempt, run

NAME = "raftlock-check-context"
NEEDED = {"server/src/lib.rs", "target/pgo/raftlock"}
BUILD_OUTPUT = {"target/debug/raftlock", "target/pgo/merged.profdata", "examples/service/target/debug/service"}


@pytest.mark.parametrize("build", [f"docker build -t {NAME} .", "docker-compose build"], ids=["docker", "compose"])
def test_the_only_build_output_in_the_context_is_the_prebuilt_binary(tmp_path: Path, build: str) -> None:
    for name in NEEDED | BUILD_OUTPUT:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    shutil.copy(ROOT / ".dockerignore", tmp_path)
    (tmp_path / "Dockerfile").write_text('FROM scratch\nCOPY . /\nCMD ["unused"]\n')
    (tmp_path / "docker-compose.yml").write_text(json.dumps({"services": {"context": {"image": NAME, "build": "."}}}))
    try:
        # With these settings, Compose 1.x assembles the context itself.
        run(*build.split(), cwd=tmp_path, env={"DOCKER_BUILDKIT": "0", "COMPOSE_DOCKER_CLI_BUILD": "0"})
        run("docker", "create", "--name", NAME, NAME)
        run("docker", "export", "--output", tmp_path / "context.tar", NAME)
    finally:
        attempt("docker", "rm", NAME)
        attempt("docker", "rmi", NAME)
    with tarfile.open(tmp_path / "context.tar") as context:
        assert set(context.getnames()) & (NEEDED | BUILD_OUTPUT) == NEEDED
