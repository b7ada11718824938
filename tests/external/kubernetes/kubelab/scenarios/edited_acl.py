"""An ACL file that someone has broken with kubectl, outside Helm."""

import json

from ..lab import Lab, kubectl, servers
from ..support import mentions, until
from .tokens import set_acl

VALID = '[app]\nlock = ["held", "other"]\n'
INVALID = '[app]\nlock = "held"\n'


def blocks_upgrades_until_it_is_fixed(lab: Lab) -> None:
    lab.step("install")
    lab.issue_certificates()
    lab.upgrade(set_acl(lab, VALID))
    lab.hold_lock()

    lab.step("the check refuses an upgrade, although the upgrade has a valid file")
    edit(INVALID)
    until("the servers reject the file", lambda: all(has_rejected(lab, server) for server in servers(3)))
    lab.values["image.tag"] = "second"
    acl = set_acl(lab, VALID + "observe = true\n")
    mentions(lab.refused_upgrade(acl), "would fail to restart", "the ACL file /etc/raftlock/acl/auth.toml")

    lab.step("the upgrade succeeds once the file is fixed in place")
    with lab.no_restart():
        edit(VALID)
        until("the servers accept the file", lambda: not any(has_rejected(lab, server) for server in servers(3)))
    with lab.stops(servers(3)):
        lab.upgrade(acl, *lab.force_conflicts)
    lab.check_lock()


def edit(text: str) -> None:
    kubectl("patch", "configmap", "raftlock-acl", "--patch", json.dumps({"data": {"auth.toml": text}}))


def has_rejected(lab: Lab, server: str) -> bool:
    status = json.loads(lab.in_pod("status", "--json", pod=server))
    return "auth.toml" in json.dumps(status)
