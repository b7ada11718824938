"""The stages that a full CI run chooses from: what each costs, and which changes select it. `.ci/run` has their commands."""

from dataclasses import dataclass
from fnmatch import fnmatchcase


@dataclass(frozen=True)
class Stage:
    name: str
    #: An estimate for two fast cores, after the stages in ALWAYS and without the shared build.
    seconds: int
    #: Patterns of the files that select the stage, separated by spaces. `*` also matches `/`.
    paths: str = ""
    #: A key of BUILD_SECONDS. Only the first stage that needs a build pays for it.
    build: str = ""

    def is_selected_by(self, path: str) -> bool:
        return any(fnmatchcase(path, pattern) for pattern in self.paths.split())


BUILD_SECONDS = {"": 0, "check": 120, "sim": 480, "image": 720}

DEPENDENCIES = "Cargo.toml Cargo.lock .cargo/*"
RUST = f"*.rs */Cargo.toml {DEPENDENCIES}"
JSON_API = "proto/raftlock/* server/src/api/json/*"
CLIENT_SUITE = f"tests/conformance/run server/cli/tests/processes/languages/* tests/compat/*api* {JSON_API}"

#: These run whatever has changed, and however slow the machine is. `test` is the README's test command.
ALWAYS = (Stage("format", 40), Stage("test", 560))

#: The other stages, most important first. Paths name what a stage is about, not all that could break it: the rotation covers the rest.
STAGES = (
    Stage("clippy", 60, f"{RUST} clippy.toml", "check"),
    Stage("api", 60, f"{RUST} tests/compat/*", "check"),
    Stage("impatient", 90, "gateway/* tests/redis/* server/src/* server/lock-table/src/*"),
    Stage("go", 180, f"client/go/* {CLIENT_SUITE}"),
    Stage("javascript", 180, f"client/javascript/* package.json {CLIENT_SUITE}"),
    Stage("java", 180, f"client/java/* {CLIENT_SUITE}"),
    Stage("features", 90, f"client/src/* client/python/* tests/conformance/driver/* {CLIENT_SUITE}"),
    Stage("licenses", 30, f"deny.toml deploy/licenses/* */THIRD-PARTY-NOTICES.txt */sbom.cdx.json package.json */Cargo.toml {DEPENDENCIES}"),
    Stage("prove", 300, "server/src/* server/lock-table/src/* client/src/* tests/sim/src/* tests/fixtures/* tests/sim/run", "sim"),
    Stage("overload", 120, "server/src/api/* server/src/leader/* server/src/proposer/* gateway/src/* server/cli/tests/processes/overload/*", "sim"),
    Stage("network", 180, "tests/faults/* server/src/peers/* server/src/raft/* server/src/net/*"),
    Stage("redis", 130, "gateway/* tests/redis/* docs/guides/redis.md server/cli/src/commands/redis.rs"),
    Stage("kubernetes", 240, "deploy/helm/* deploy/kubernetes/* deploy/prometheus/* deploy/grafana/* tests/kubernetes/* "
          "server/cli/src/commands/cluster/restart_check.rs"),
    Stage("python", 180, "client/python/* client/src/* tests/compat/*/python"),
    Stage("doc", 45, f"{RUST} */README.md", "check"),
    Stage("package", 10, f"*/Cargo.toml {DEPENDENCIES}"),
    Stage("examples", 20, "examples/*.rs client/src/*"),
    Stage("upgrade", 880, "tests/compat/* proto/raftlock/* server/lock-table/src/* server/src/store/* server/src/peers/*"),
    Stage("generated", 60, "proto/*"),
    Stage("wire", 60, f"tests/check?wire* {JSON_API}"),
    Stage("ops", 90, "tests/check-ops tests/check-secure-cluster deploy/prometheus/* deploy/systemd/* deploy/kubernetes/* "
          "docs/operations/secure-cluster.md docs/operations/monitoring.md server/src/node/metrics*"),
    Stage("hold", 60, "tests/check-hold examples/hold/* server/cli/src/commands/hold.rs"),
    Stage("page", 180, "tests/check-page tests/page/* server/cli/src/commands/dashboard/*"),
    Stage("sql", 300, "tests/check-sql fence/* examples/service/*"),
    Stage("docker", 240, "Dockerfile .dockerignore docker-compose.yml tests/check?docker* tests/check_pods.py deploy/kubernetes/* "
          "tests/stand-in-images", "image"),
    Stage("planted", 420, "tests/sim/injected-bugs.patch tests/sim/src/planted.rs tests/sim/src/bin/sim/planted.rs tests/sim/src/history/*", "sim"),
    Stage("chaos", 480, "tests/faults/src/* tests/faults/install", "sim"),
    Stage("git", 540, f"deploy/release client/python/pyproject.toml {DEPENDENCIES}"),
    Stage("packages", 100, "deploy/release deploy/copy-manual deploy/debian/* deploy/systemd/*", "image"),
    Stage("measured", 480, "server/src/leader/* server/src/proposer/* server/src/cluster/members/*", "sim"),
    Stage("bench", 180, "benches/*.rs benches/Cargo.toml", "sim"),
    Stage("peers", 15, "benches/compar* benches/drivers/* benches/results*"),
    Stage("release", 600, "Cargo.toml .cargo/*"),
    Stage("machines", 480, f"deploy/cross server/src/system/* client/src/steady.rs {DEPENDENCIES}"),
    Stage("static", 600, "deploy/cross deploy/release"),
)  # fmt: skip
