"""The Redis gateway and the dashboard, for the scenarios that enable them."""

import hashlib
import json
import re
import socket
import ssl

from .. import api
from ..api import NAMESPACE
from ..lab import Lab, kubectl
from ..support import PATIENCE, check, mentions, run, same, until
from .upgrade import has_logged

GATEWAY = f"raftlock-redis.{NAMESPACE}.svc"


def enable(lab: Lab) -> None:
    """Creates the Secrets as docs/operations/kubernetes.md does, and sets the values."""
    run(lab.programs.raftlock, "cert", lab.directory / "gateway-certs", "--node", GATEWAY)
    lab.store_secret("raftlock-redis-tls", lab.directory / "gateway-certs" / GATEWAY)
    run(lab.programs.raftlock, "cert", lab.certs, "--client", "dashboard")
    lab.store_secret("raftlock-dashboard-tls", lab.certs / "dashboard")
    lab.values |= {"gateway.enabled": "true", "dashboard.enabled": "true"}


def acl(lab: Lab) -> str:
    """The principals of both, with a new auth token for Redis clients. Even anonymous clients of the servers may use the same locks."""
    token = run(lab.programs.raftlock, "token", "billing").strip()
    (lab.directory / "billing.token").write_text(token)
    digest = hashlib.sha256(token.encode()).hexdigest()
    return f"""
[billing]
tokens = ["sha256:{digest}"]
lock = ["invoice:*"]

[anonymous]
lock = ["invoice:*"]

[dashboard]
force = ["*"]
"""


def await_ready(lab: Lab) -> None:
    for app, count in {"raftlock-redis": 2, "raftlock-dashboard": 1}.items():
        until(f"{app} is ready", lambda: [api.is_pod_ready(pod) for pod in lab.pods(app).values()] == [True] * count)  # noqa: B023


def redis(lab: Lab, *commands: str, address: str = GATEWAY) -> list[str]:
    """Sends the commands on one connection, and returns their replies, which must have one line each."""
    context = ssl.create_default_context(cafile=lab.directory / "gateway-certs/ca.crt")
    with context.wrap_socket(socket.create_connection((address, 6380), PATIENCE), server_hostname=GATEWAY) as connection:
        file, replies = connection.makefile("rwb"), []
        for words in map(str.split, commands):
            file.write((f"*{len(words)}\r\n" + "".join(f"${len(word)}\r\n{word}\r\n" for word in words)).encode())
            file.flush()
            replies.append(file.readline().decode().strip())
        return replies


def check_gateway(lab: Lab, name: str) -> None:
    lab.step("a Redis client locks through the gateway, but only with a password")
    auth, lock = f"AUTH {(lab.directory / 'billing.token').read_text()}", f"SET invoice:{name} mine NX PX 600000"
    # The Service has no route until a moment after its pods are ready.
    until("the Service routes to a gateway", lambda: is_open(GATEWAY, 6380))
    mentions(redis(lab, lock)[0], "-NOAUTH")
    same([reply[0] for reply in redis(lab, "AUTH wrong", lock)], ["-", "-"], "the replies after a wrong password")
    same(redis(lab, auth, lock), ["+OK", "+OK"], "the replies to the holder")
    mentions(lab.in_pod("get", f"invoice:{name}"), "billing/")
    for pod in lab.pods("raftlock-redis").values():
        same(redis(lab, auth, lock.replace("mine", "other"), address=pod["status"]["podIP"]), ["+OK", "$-1"], "the replies to a rival")
    mentions(redis(lab, auth, "SET held mine NX PX 600000")[1], "-NOPERM")
    same(redis(lab, auth, f"DEL invoice:{name}"), ["+OK", ":1"], "the replies to the release")


def check_dashboard(lab: Lab) -> None:
    lab.step("the dashboard responds only inside its pod, and only with its access key")
    (name,) = lab.pods("raftlock-dashboard")
    until("the dashboard prints its URL", lambda: has_logged(lab, name, "#key=", "dashboard"))
    (key,) = re.findall(r"#key=(\w+)", kubectl("logs", "deployment/raftlock-dashboard"))
    sandbox = lab.kubelet.pods[name].sandbox
    check(not is_open(sandbox.ip, 29100), "the dashboard should not listen on its pod's address")

    def call(method: str, key: str) -> str:
        """Like `kubectl port-forward`, this connects from inside the pod's network namespace."""
        headers = ["-H", "content-type: application/json", "-H", f"authorization: Bearer {key}"]
        return run(*sandbox.wrap, "curl", "-sS", *headers, "-d", json.dumps({"name": "held"}), f"http://127.0.0.1:29100/api/{method}")

    mentions(call("lock", "wrong"), "invalid access key")
    mentions(call("lock", key), '"app/')
    mentions(call("revoke", key), "--read-only")


def is_open(host: str, port: int) -> bool:
    try:
        socket.create_connection((host, port), 2).close()
    except OSError:
        return False
    return True
