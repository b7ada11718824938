"""Service account tokens from the real API server, with the keys that the chart's containers fetch."""

import base64
import json
import shlex
import shutil
import time
from pathlib import Path

from ..api import NAMESPACE
from ..control_plane import ISSUER
from ..driver import SERVICE, Driver
from ..lab import Lab, apply, get, kubectl, servers
from ..network import DOMAIN
from ..support import Json, attempt, check, mentions, refused, run, same, until
from ..tools import BIN, CHART, REPOSITORY
from .upgrade import OVERRIDE, has_logged

OIDC_ISSUER = "https://login.example.com"

ACL = f"""
[app]
lock = ["held", "other"]

[payments]
jwt = [{{ issuer = "{ISSUER}", audience = "raftlock", subject = "system:serviceaccount:{NAMESPACE}:api" }}]
lock = ["payment:*"]
locks = 10_000
"""

INVALID_ACL = '[app]\nlokc = ["held"]\n'
INVALID_ACL_ERROR = "auth.toml: line 2, column 1: unknown field `lokc`"


def install(lab: Lab, acl: str) -> None:
    lab.step("install")
    lab.issue_certificates()
    (lab.directory / "ca").mkdir()
    shutil.copy(lab.certs / "ca.crt", lab.directory / "ca")
    for account in ("api", "stranger"):
        kubectl("create", "serviceaccount", account)
    lab.values |= {"serviceAccountTokens.enabled": "true", "serviceAccountTokens.refreshSeconds": "2"}
    lab.upgrade(set_acl(lab, acl))
    lab.hold_lock()


def set_acl(lab: Lab, text: str) -> str:
    """Returns the flag for Helm."""
    (lab.directory / "auth.toml").write_text(text)
    return f"--set-file=acl={lab.directory}/auth.toml"


def issue(lab: Lab, account: str = "api", audience: str = "raftlock") -> Path:
    path = lab.directory / f"{account}-{audience}.token"
    path.write_text(kubectl("create", "token", account, "--audience", audience))
    return path


def with_token(lab: Lab, token: Path, *arguments: str, endpoint: str = SERVICE) -> list[str | Path]:
    return [lab.programs.raftlock, "--endpoints", endpoint, "--tls", lab.directory / "ca", "--auth-token-file", token, *arguments]


def owner(lab: Lab, name: str) -> str:
    return str(json.loads(lab.in_pod("get", name, "--json"))["holders"][0]["owner"])


def check_logs(lab: Lab) -> None:
    signatures = [token.read_text().strip().rpartition(".")[2] for token in lab.directory.glob("*.token")]
    for log in lab.directory.glob("pods/*/*.log"):
        check(not any(signature in log.read_text() for signature in signatures), f"{log} contains a token")


def in_every_client(lab: Lab) -> None:
    install(lab, ACL)
    env = {"RAFTLOCK_TLS": str(lab.directory / "ca"), "RAFTLOCK_AUTH_TOKEN_FILE": str(issue(lab))}
    for language, command in lab.programs.clients.items():
        lab.step(language)
        client = Driver(command, env, lab.directory / f"{language}.log")
        client.ask(f"own lock payment:{language}", "held")
        same(owner(lab, f"payment:{language}").partition("/")[0], "payments", "the holder's principal")
        client.ask("foreign lock held wait=0", "error denied")
        client.close()
    check_logs(lab)


def expiry_and_rotation(lab: Lab) -> None:
    """Runs the clients' common test, which starts its own servers, with the API server's signing key."""
    suite = lab.programs.process_tests
    for language, command in lab.programs.clients.items():
        lab.step(language)
        env = {"DRIVER": shlex.join(command), "JWT_SIGNING_KEY": str(lab.control_plane.signing_key), "JWT_ISSUER": ISSUER}
        mentions(run(suite, "--ignored", "conformance::any::direct::tokens::expiry_and_key_rotation", env=env), "test result: ok. 1 passed")


def in_a_pod(lab: Lab) -> None:
    oidc_token = add_oidc_issuer(lab)
    install(lab, ACL)
    token = issue(lab)

    lab.step("a pod acquires a lock with its projected token")
    run_client_pod(lab)
    same(owner(lab, "payment:pod"), "payments/cli-client", "the holder")
    for foreign in (issue(lab, account="stranger"), issue(lab, audience="vault"), oidc_token):
        same(attempt(*with_token(lab, foreign, "lock", "payment:1")).returncode, 77, f"the exit code with {foreign.name}")

    lab.step("a new ACL file applies without a restart, and admits another issuer")
    refused(*with_token(lab, oidc_token, "get", "deploy"))
    acl = f'{ACL}\n[ci]\njwt = [{{ issuer = "{OIDC_ISSUER}", audience = "raftlock", subject = "ci" }}]\nlock = ["deploy"]\n'
    with lab.no_restart():
        lab.upgrade(set_acl(lab, acl))
        await_accepted(lab, oidc_token, "deploy")
    forgetful = [lab.programs.helm, "upgrade", "raftlock", str(CHART), f"--set=image.repository={REPOSITORY}"]
    mentions(lab.refused_without_effect(*forgetful), "have an ACL file, and would lose it")
    check_invalid_acl(lab, acl)

    lab.step("the keys survive an outage of the API server, and are refreshed afterwards")
    lab.kubelet.dns.hidden.add(f"kubernetes.default.{DOMAIN}")
    until("a fetch fails", lambda: has_logged(lab, "raftlock-0", "failed to fetch", "refresh-keys"))
    (keys,) = lab.directory.glob("pods/raftlock-0-*/volumes/api-keys/jwks.json")
    same(json.loads(keys.read_text()), json.loads(kubectl("get", "--raw", "/openid/v1/jwks")), "the keys")
    with lab.down("raftlock-0"):
        lab.check_lock()
    await_accepted(lab, token, "payment:1")
    stale = keys.stat().st_mtime_ns
    lab.kubelet.dns.hidden.clear()
    until("the keys are refreshed", lambda: keys.stat().st_mtime_ns > stale)

    lab.step("the sidecar does not delay a shutdown")
    with lab.stops(["raftlock-1"]):
        kubectl("delete", "pod", "raftlock-1")
        lab.await_rollout()
    lab.check_lock()
    check_logs(lab)


def check_invalid_acl(lab: Lab, valid: str) -> None:
    """Starts from revision 2, which has the `valid` file, and restores it."""

    def installed() -> str:
        return str(get("configmap", "raftlock-acl")["data"]["auth.toml"])

    lab.step("an invalid ACL file is refused")
    for text, error in {INVALID_ACL: INVALID_ACL_ERROR, "# To do\n": "defines no principals"}.items():
        mentions(lab.refused_upgrade(set_acl(lab, text)), error)
        mentions(kubectl("logs", "job/raftlock-upgrade-check", "-c", "check-acl"), error)
        same(installed(), valid, "the ACL file after a refusal")

    lab.step("the override installs it, and a rollback checks the file that it restores")
    overridden = 5
    with lab.no_restart():
        lab.upgrade(set_acl(lab, INVALID_ACL), *OVERRIDE.split())
        same(installed(), INVALID_ACL, "the ACL file after the override")
        run(*lab.rollback_command(2))
    mentions(lab.refused_rollback(overridden), INVALID_ACL_ERROR)
    same(installed(), valid, "the ACL file after the rollbacks")


def await_accepted(lab: Lab, token: Path, name: str) -> None:
    for server in servers(3):
        command = with_token(lab, token, "get", name, endpoint=f"{server}.raftlock-peers.{NAMESPACE}.svc:50051")
        until(f"{server} accepts {token.name}", lambda: attempt(*command).returncode == 0)  # noqa: B023


def run_client_pod(lab: Lab) -> None:
    """With the volume from docs/operations/kubernetes.md."""
    kubectl("create", "configmap", "raftlock-ca", f"--from-file={lab.certs}/ca.crt")
    sources = [{"serviceAccountToken": {"audience": "raftlock", "path": "token"}}, {"configMap": {"name": "raftlock-ca"}}]
    env = {"RAFTLOCK_ENDPOINTS": SERVICE, "RAFTLOCK_TLS": "/etc/raftlock", "RAFTLOCK_AUTH_TOKEN_FILE": "/etc/raftlock/token"}
    container = {
        "name": "app",
        "image": f"{REPOSITORY}:first",
        "args": ["lock", "payment:pod", "--ttl", "1h"],
        "env": [{"name": name, "value": value} for name, value in env.items()],
        "volumeMounts": [{"name": "raftlock", "mountPath": "/etc/raftlock", "readOnly": True}],
        "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
    }
    spec: Json = {
        "serviceAccountName": "api",
        "restartPolicy": "Never",
        "containers": [container],
        "volumes": [{"name": "raftlock", "projected": {"sources": sources}}],
    }
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "app"}, "spec": spec}
    rejected = attempt(BIN / "kubectl", "create", "-f", "-", stdin=json.dumps(pod))
    # Without these settings the pod is rejected, which shows that the namespace enforces the standard for the chart's pods too.
    mentions(rejected.stderr, 'violates PodSecurity "restricted')
    spec["securityContext"] = {"runAsNonRoot": True, "seccompProfile": {"type": "RuntimeDefault"}}
    apply(pod)
    until("the pod exits", lambda: get("pod", "app")["status"]["phase"] in ("Succeeded", "Failed"))
    mentions(kubectl("logs", "app"), "Lock acquired")


def add_oidc_issuer(lab: Lab) -> Path:
    """Puts a new issuer's key in a ConfigMap, and returns a token that it signed."""

    def encode(data: bytes) -> str:
        return base64.urlsafe_b64encode(data).decode().rstrip("=")

    key, signature, token = (lab.directory / f"oidc.{suffix}" for suffix in ("key", "signature", "token"))
    run("openssl", "genrsa", "-out", key, "2048")
    modulus = bytes.fromhex(run("openssl", "rsa", "-in", key, "-noout", "-modulus").partition("=")[2])
    keys = {"keys": [{"kty": "RSA", "alg": "RS256", "kid": "1", "n": encode(modulus), "e": "AQAB"}]}
    kubectl("create", "configmap", "login-keys", f"--from-literal=keys.json={json.dumps(keys)}")
    lab.values |= {"oidcIssuers[0].issuer": OIDC_ISSUER, "oidcIssuers[0].configMap": "login-keys", "oidcIssuers[0].key": "keys.json"}
    claims = {"iss": OIDC_ISSUER, "aud": "raftlock", "sub": "ci", "exp": int(time.time()) + 3600}
    signed = ".".join(encode(json.dumps(part).encode()) for part in ({"alg": "RS256", "kid": "1"}, claims))
    run("openssl", "dgst", "-sha256", "-sign", key, "-out", signature, stdin=signed)
    token.write_text(f"{signed}.{encode(signature.read_bytes())}")
    return token
