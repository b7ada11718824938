"""The image alone, then the three nodes of docker-compose.yml: locks on each port, a leader killed, a leader cut off, a
rolling restart, and everything stopped and started again. These are the steps of test_docker.py.
"""

import json
import re
import socket
import subprocess
import threading
import time

from raftlock_harness import WAIT_SECONDS, attempt, environment, until

PROJECT = "raftlock-check"
SINGLE = "raftlock-check-single"
NODES = ["raftlock_node1", "raftlock_node2", "raftlock_node3"]
PORTS = {"raftlock_node1": 5001, "raftlock_node2": 5002, "raftlock_node3": 5003}
ALL = ",".join(f"http://localhost:{port}" for port in PORTS.values())

# A release build takes some minutes, and many more on a machine that also does other things.
BUILD_SECONDS = 2400
# Of the whole image: the binary, the C library and their licenses.
IMAGE_MB_MAX = 32
# Docker's own limit, after which it kills.
STOP_LIMIT = 10


class Wrong(Exception):
    """What did not hold, in words."""


def run(*command, codes=(0,), limit=WAIT_SECONDS):
    """The command's stdout. Raises unless it ends with one of `codes`."""
    done = attempt(*command, limit=limit)
    if done.returncode not in codes:
        raise Wrong(f"{' '.join(done.args)} exited with {done.returncode}: {(done.stderr or done.stdout)[-4000:].strip()}")
    return done.stdout


def compose(*arguments, limit=WAIT_SECONDS):
    return run("docker-compose", "-p", PROJECT, *arguments, limit=limit)


def check(holds, what):
    if not holds:
        raise Wrong(what)


def health_of(container):
    """healthy, unhealthy or starting. Raises if the container has ended."""
    state = json.loads(run("docker", "inspect", "--format", "{{json .State}}", container))
    check(state["Running"], f"{container} has ended with {state['ExitCode']}: {logs_of(container)[-2000:].strip()}")
    return state["Health"]["Status"]


def until_healthy(container):
    until(f"{container} is healthy", lambda: health_of(container) == "healthy")


def logs_of(container):
    done = attempt("docker", "logs", container)
    return done.stdout + done.stderr


class Cli:
    """The binary out of the image, run on the host as a user would."""

    def __init__(self, path):
        self.path = path

    def __call__(self, *arguments, endpoints, codes=(0,)):
        return run(self.path, "--endpoints", endpoints, *arguments, codes=codes)

    def json(self, *arguments, endpoints, codes=(0,)):
        return json.loads(self(*arguments, "--json", endpoints=endpoints, codes=codes))

    def lock(self, name, endpoints, owner="check", ttl="1h"):
        answer = self.json("lock", name, "--ttl", ttl, "--id", owner, endpoints=endpoints)
        check(answer["success"], f"lock {name}: {answer}")
        return answer["fencing_token"]

    def holder(self, name, endpoints):
        """(owner, token), or None for a free lock."""
        holders = self.json("get", name, endpoints=endpoints)["holders"]
        check(len(holders) <= 1, f"{name} has {len(holders)} holders")
        return (holders[0]["owner"], holders[0]["fencing_token"]) if holders else None

    def seen_by(self, containers, name, expected):
        """Each of these nodes names the same holder."""
        for container in containers:
            found = self.holder(name, endpoint(container))
            check(found == expected, f"{container} says that {found} has {name}, not {expected}")

    def leader(self, containers):
        """The container among these that all of them agree on as the leader, once they do."""

        def agreed():
            said = self.json("status", endpoints=",".join(map(endpoint, containers)), codes=(0, 69))
            leaders = {status.get("leader_name") for status in said if status.get("ready")}
            ready = all(status.get("ready") for status in said)
            leader = f"raftlock_{leaders.pop()}" if ready and len(leaders) == 1 else None
            return leader in containers and leader

        return until(f"{', '.join(containers)} agree on a leader among them", agreed)


class Loop(threading.Thread):
    """A client that takes, looks at and gives back one lock after the other, told all three nodes."""

    def __init__(self, path):
        super().__init__()
        self.path = path
        self.stopping = threading.Event()
        self.commands = 0
        self.failures = []
        self.unknown = []

    def run(self):
        turn = 0
        while not self.stopping.is_set():
            turn += 1
            try:
                self.turn(f"loop-{turn}")
            except (Wrong, subprocess.TimeoutExpired, ValueError, KeyError, IndexError) as error:
                self.failures.append(str(error))

    def turn(self, name):
        token = json.loads(self.done("lock", name, "--ttl", "30s", "--json"))["fencing_token"]
        seen = json.loads(self.done("get", name, "--json"))["holders"][0]["fencing_token"]
        check(seen == token, f"{name} has token {seen}, not {token}")
        self.unlock(name, token)
        self.done("run", name, "--", "true")

    def unlock(self, name, token):
        """No unlock is repeated by itself when its answer was lost; repeated with its token it is harmless."""
        command = [self.path, "--endpoints", ALL, "unlock", name, "--token", str(token)]
        end = time.monotonic() + WAIT_SECONDS
        while time.monotonic() < end:
            ended = attempt(*command)
            self.commands += 1
            # 75 after a lost answer: it had happened.
            if ended.returncode == 0 or (ended.returncode == 75 and name in self.unknown):
                return
            if "outcome is unknown" not in ended.stderr:
                raise Wrong(f"unlock {name} ({ended.returncode}): {ended.stderr.strip()}")
            self.unknown.append(name)
        raise Wrong(f"unlock {name}: no answer within {WAIT_SECONDS} s")

    def done(self, *command):
        self.commands += 1
        return run(self.path, "--endpoints", ALL, *command)


def endpoint(container):
    return f"http://localhost:{PORTS[container]}"


class Check:
    def __init__(self, binary):
        self.cli = Cli(binary)
        # Every token that was given out, in order.
        self.tokens = []
        # What is held to the end: name -> (owner, token).
        self.kept = {}

    def take(self, name, endpoints, owner="check"):
        """A lock of an hour, which must still be held at the end."""
        token = self.cli.lock(name, endpoints, owner)
        check(not self.tokens or token > self.tokens[-1], f"token {token} after {self.tokens[-1:]}")
        self.tokens.append(token)
        self.kept[name] = (owner, token)
        return token

    def all_healthy(self, containers=NODES):
        for container in containers:
            until_healthy(container)

    def nothing_lost(self, containers=NODES):
        for name, held in self.kept.items():
            self.cli.seen_by(containers, name, held)

    # The image alone.

    def single(self):
        start = ["docker", "run", "-d", "--name", SINGLE, "-p", "50051:50051", "-v", f"{SINGLE}:/var/lib/raftlock", "raftlock"]
        run(*start)
        until_healthy(SINGLE)
        here = "http://localhost:50051"
        token = self.cli.lock("job", here)
        again = run("docker", "run", "--rm", "--network", "host", "raftlock", "lock", "job", codes=(75,))
        check(again == "", f"a second lock says {again!r}")
        shown = run(self.cli.path, "run", "other", "--", "printenv", "RAFTLOCK_FENCING_TOKEN").strip()
        check(int(shown) > token, f"token {shown} after {token}")
        check("Usage: raftlock" in run("docker", "run", "--rm", "raftlock", "--help"), "--help")
        for options in [[], ["--read-only", "--tmpfs", "/tmp"]]:
            run("docker", "run", "--rm", *options, "raftlock", "demo")
        user = run("docker", "top", SINGLE, "-o", "pid,uid").split()[-1]
        check(user == "10001", f"it runs as user {user}")
        check("cannot restrict" not in logs_of(SINGLE), "others can read the data files")
        check("overlay" not in logs_of(SINGLE), "the data is in the container's own layer")
        began = time.monotonic()
        run("docker", "stop", SINGLE)
        took = time.monotonic() - began
        code = run("docker", "inspect", "--format", "{{.State.ExitCode}}", SINGLE).strip()
        check(code == "0" and took < STOP_LIMIT, f"stopped within {took:.1f} s with code {code}")
        check("server stopped" in logs_of(SINGLE), "it did not stop in order")
        run("docker", "rm", SINGLE)
        run(*start)
        until_healthy(SINGLE)
        check(self.cli.holder("job", here) == ("check", token), "the lock is gone in a new container")
        run("docker", "rm", "-f", "-v", SINGLE)

    # The cluster.

    def up(self):
        compose("up", "--build", "-d", limit=BUILD_SECONDS)
        self.all_healthy()
        status = self.cli.json("status", endpoints=ALL)
        clusters = {node["cluster_id"] for node in status}
        check(len(clusters) == 1 and "" not in clusters, f"clusters: {clusters}")
        names = [node["node"]["name"] for node in status]
        check(names == ["node1", "node2", "node3"], f"names: {names}")
        voters = [member["role"] for member in status[0]["members"]].count("voter")
        check(voters == 3, f"{voters} of 3 vote")
        self.cli.leader(NODES)

    def each_port(self):
        for container in NODES:
            self.take(f"at-{container}", endpoint(container))
        self.cli("lock", "at-raftlock_node1", endpoints=endpoint("raftlock_node3"), codes=(75,))
        self.nothing_lost()
        shown = self.cli("run", "all", "--", "printenv", "RAFTLOCK_FENCING_TOKEN", endpoints=ALL)
        check(int(shown) > self.tokens[-1], f"token {shown} after {self.tokens[-1]}")

    def logs(self):
        leader = self.cli.leader(NODES).removeprefix("raftlock_")
        for container in NODES:
            name = container.removeprefix("raftlock_")
            text = logs_of(container)
            role = "leader" if name == leader else "follower"
            known = [line for line in text.splitlines() if "leader known" in line]
            check(re.search(rf'server starting node="?{name}"?', text), f"{container} does not say that it starts: {text}")
            check(
                known and f'leader="{leader}"' in known[-1] and f'role="{role}"' in known[-1],
                f"{container} does not say that it is a {role} and {leader} leads: {text}",
            )

    def kill_leader(self):
        leader = self.cli.leader(NODES)
        rest = [container for container in NODES if container != leader]
        run("docker", "kill", leader)
        self.take("after-kill", ALL)
        self.nothing_lost(rest)
        run("docker", "start", leader)
        self.all_healthy()
        self.nothing_lost()

    def cut_off_leader(self):
        leader = self.cli.leader(NODES)
        rest = [container for container in NODES if container != leader]
        network = f"{PROJECT}_default"
        run("docker", "network", "disconnect", network, leader)
        try:
            self.cli.leader(rest)
            self.take("while-cut-off", ",".join(map(endpoint, rest)))
            until(f"{leader} is unhealthy", lambda: health_of(leader) == "unhealthy")
            run("docker", "exec", leader, "raftlock", "health", codes=(69,))
            run("docker", "exec", leader, "raftlock", "lock", "alone", codes=(69,))
            check(self.cli.holder("alone", endpoint(rest[0])) is None, "a node that is cut off gave a lock")
        finally:
            alias = leader.removeprefix("raftlock_")
            run("docker", "network", "connect", "--alias", alias, network, leader)
        self.all_healthy()
        until(f"{leader} answers on its port", lambda: attempt(self.cli.path, "health", "--endpoints", endpoint(leader)).returncode == 0)
        self.nothing_lost()

    def rolling_restart(self):
        may_restart = [self.cli.path, "health", "--before-restart", "--endpoints", ALL]
        loop = Loop(self.cli.path)
        loop.start()
        try:
            for container in NODES:
                before = loop.commands
                run("docker", "restart", "-t", "15", container)
                until("the next server may restart", lambda: attempt(*may_restart).returncode == 0)
                until("the client goes on", lambda before=before: loop.commands >= before + 12)
        finally:
            loop.stopping.set()
            loop.join()
        check(not loop.failures, f"{len(loop.failures)} of {loop.commands} commands failed: {loop.failures[:5]}")
        self.all_healthy()
        self.nothing_lost()

    def down_and_up(self):
        compose("down", limit=WAIT_SECONDS)
        gone = attempt("docker", "container", "inspect", *NODES)
        check(gone.returncode != 0, "`down` left containers")
        compose("up", "-d")
        self.all_healthy()
        self.nothing_lost()
        self.take("after-down", ALL)

    def steady(self):
        """A lock that `run` holds while everything else happens."""
        command = [self.cli.path, "run", "steady", "--ttl", "10s", "--id", "steady", "--endpoints", ALL, "--", "sleep", "3600"]
        self.running = subprocess.Popen(command, stdin=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True, env=environment())
        self.steady_token = until("`run` has its lock", lambda: self.cli.holder("steady", ALL))

    def still_steady(self):
        ended = self.running.poll()
        check(ended is None, f"`run` ended with {ended}: {self.running.stderr.read() if ended is not None else ''}")
        held = self.cli.holder("steady", ALL)
        check(held == self.steady_token, f"`run` held {self.steady_token}, now {held}")
        self.running.terminate()
        code = self.running.wait(timeout=WAIT_SECONDS)
        check(code == 128 + 15, f"`run` ended with {code}")
        until("the lock is free", lambda: self.cli.holder("steady", ALL) is None)

    running = None


def prepare():
    """What others have is left alone; what an earlier run of this check left is removed."""
    clean_up()
    taken = run("docker", "ps", "-a", "--format", "{{.Names}}").split()
    check(not set(taken) & set(NODES), f"containers named {', '.join(set(taken) & set(NODES))} exist: remove them first")
    for port in [50051, *PORTS.values()]:
        with socket.socket() as listening:
            # As the engine will: what a finished connection left in TIME_WAIT is no obstacle.
            listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                listening.bind(("0.0.0.0", port))
            except OSError as error:
                raise Wrong(f"port {port} of this machine is needed: {error}") from None


def clean_up():
    attempt("docker", "rm", "-f", "-v", SINGLE)
    attempt("docker", "volume", "rm", SINGLE)
    attempt("docker-compose", "-p", PROJECT, "down", "-v", "--rmi", "local", "-t", "2")


def build(binary):
    """Builds and inspects the image, and copies its binary to this path."""
    run("docker", "build", "-t", "raftlock", ".", limit=BUILD_SECONDS)
    made = json.loads(run("docker", "image", "inspect", "raftlock"))[0]
    size = made["Size"] / 1e6
    check(size < IMAGE_MB_MAX, f"the image has {size:.1f} MB")
    config = made["Config"]
    check(config["User"] not in ("", "0", "root"), f"it runs as {config['User']!r}")
    check(config["Volumes"] == {"/var/lib/raftlock": {}}, f"volumes: {config['Volumes']}")
    check(config["Healthcheck"]["Test"][:3] == ["CMD", "raftlock", "health"], "no health check")
    kept = run("docker", "create", "raftlock").strip()
    try:
        run("docker", "cp", f"{kept}:/usr/local/bin/raftlock", binary)
    finally:
        run("docker", "rm", "-v", kept)
    keep_for_next_time()


def keep_for_next_time():
    """The layers of this build speed the next one up; those of the build before are deleted."""
    for stage, name in [(["--target", "build"], "built"), ([], "image")]:
        tag = f"raftlock-check/{name}"
        before = attempt("docker", "images", "-q", tag).stdout.split()
        run("docker", "build", *stage, "-t", tag, ".", limit=BUILD_SECONDS)
        now = run("docker", "images", "-q", tag).split()
        for image in set(before) - set(now):
            attempt("docker", "rmi", image)
