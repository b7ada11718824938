"""A CA renewal with a new key. This file does the work of cert-manager and trust-manager."""

import shutil
import socket
import ssl
from pathlib import Path

from ..api import NAMESPACE
from ..driver import SERVICE
from ..lab import Lab, apply, define_kinds, servers
from ..network import DOMAIN
from ..support import PATIENCE, attempt, mentions, refused, run, until
from . import frontends
from .monitoring import issue
from .tokens import set_acl

BUNDLE, KEY = "raftlock-ca", "bundle.pem"


def renewal_with_a_new_key(lab: Lab) -> None:
    lab.step("install with a bundle that has only the first CA")
    define_kinds("cert-manager.io", "Certificate")
    old, new = lab.certs, lab.directory / "renewed"
    for ca in (old, new):
        run(lab.programs.raftlock, "cert", ca, "--client", "app")
    frontends.enable(lab)
    acl = set_acl(lab, '[app]\nlock = ["held", "other"]\n' + frontends.acl(lab))
    lab.values |= {"tls.certManager.enabled": "true", "tls.certManager.issuerRef.name": "ca"}
    lab.values |= {"tls.caBundle.configMap": BUNDLE, "tls.caBundle.key": KEY}
    unbundled = Path(shutil.copytree(old / "app", lab.directory / "unbundled"))
    publish(lab, [old], clients=[old / "app", new / "app"])
    run(*lab.upgrade_command(acl))
    issue(lab, old, days=90)
    lab.await_rollout()
    lab.hold_lock()
    for name in ("raftlock", f"raftlock.{NAMESPACE}", f"raftlock.{NAMESPACE}.{DOMAIN}"):
        run(*get_lock(lab, old / "app", f"{name}:50051"))
    refused(*get_lock(lab, new / "app", SERVICE))

    with lab.no_restart():
        lab.step("the CA is renewed, and the bundle has both")
        publish(lab, [old, new], clients=[old / "app", new / "app"])
        await_accepted(lab, new / "app")

        lab.step("the servers' certificate is renewed, and their Secret has only the new CA")
        issue(lab, new, days=89)
        for name in servers(3):
            until(f"{name} presents the new certificate", lambda: is_signed_by(new, name))  # noqa: B023
        for client in (old / "app", new / "app"):
            for endpoint in endpoints():
                run(*get_lock(lab, client, endpoint))
        mentions(refused(*get_lock(lab, unbundled, SERVICE)), "CA that is not in ca.crt")

    lab.step("the hook passes, and the holder, the gateway and the dashboard reconnect without a restart")
    frontends.await_ready(lab)
    with lab.stops(servers(3)):
        lab.upgrade(acl, "--set=history=1MiB")
    lab.check_lock()
    frontends.check_gateway(lab, "renewed")
    frontends.check_dashboard(lab)

    lab.step("the hook does not wait for a bundle that is missing")
    mentions(lab.refused_upgrade(acl, "--set=tls.caBundle.key=ca.crt"), f"ConfigMap {BUNDLE} with the key ca.crt")

    lab.step("the old CA leaves the bundle")
    publish(lab, [new], clients=[])
    for endpoint in endpoints():
        until(f"{endpoint} rejects the old CA", lambda: "unknown CA" in attempt(*get_lock(lab, old / "app", endpoint)).stderr)  # noqa: B023
    await_accepted(lab, new / "app")


def publish(lab: Lab, authorities: list[Path], clients: list[Path]) -> None:
    """Updates the ConfigMap, and the certificate directories of the clients that mount it."""
    bundle = "".join((ca / "ca.crt").read_text() for ca in authorities)
    apply({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": BUNDLE}, "data": {KEY: bundle}})
    for client in clients:
        (client / "next").write_text(bundle)
        (client / "next").rename(client / "ca.crt")


def endpoints() -> list[str]:
    return [f"{name}.raftlock-peers.{NAMESPACE}.svc:50051" for name in servers(3)]


def get_lock(lab: Lab, client: Path, endpoint: str) -> list[str | Path]:
    return [lab.programs.raftlock, "--endpoints", endpoint, "--tls", client, "get", "held"]


def await_accepted(lab: Lab, client: Path) -> None:
    for endpoint in endpoints():
        until(f"{endpoint} accepts {client}", lambda: attempt(*get_lock(lab, client, endpoint)).returncode == 0)  # noqa: B023


def is_signed_by(ca: Path, server: str) -> bool:
    host, context = f"{server}.raftlock-peers.{NAMESPACE}.svc", ssl.create_default_context(cafile=ca / "ca.crt")
    try:
        context.wrap_socket(socket.create_connection((host, 50053), PATIENCE), server_hostname=host).close()
    except ssl.SSLCertVerificationError:
        return False
    return True
