"""The scenarios that need a cluster. `chart` needs none."""

from collections.abc import Callable
from functools import partial

from ..lab import Lab
from . import adoption, authority, availability, edited_acl, lost_nodes, monitoring, platforms, recovery, scaling, tokens, upgrade

#: These have a bound in real time, so the other scenarios start only after them.
TIMED: dict[str, Callable[[Lab], None]] = {
    "rollouts": availability.during_rollouts,
    "drains": availability.during_drains,
    "new-disks": availability.while_replacing_every_disk,
    "lost-nodes": lost_nodes.with_the_manuals_endpoints,
}

SCENARIOS: dict[str, Callable[[Lab], None]] = {
    **TIMED,
    "upgrade": upgrade.with_each_server_down,
    "scaling": scaling.up_down_and_up,
    "adoption": adoption.of_previous_manifests,
    "monitoring": monitoring.with_cert_manager_and_prometheus,
    "tokens": tokens.in_a_pod,
    "rollback": upgrade.rollback_and_override,
    "five-servers": scaling.new_cluster_of_five,
    "guards": adoption.guards,
    "clients": tokens.in_every_client,
    "key-rotation": tokens.expiry_and_rotation,
    "quorum-loss": recovery.from_quorum_loss,
    "automatic-rollback": upgrade.automatic_rollback,
    "refused-rollback-helm3": partial(upgrade.after_refused_rollbacks, helm="3"),
    "refused-rollback-helm4": partial(upgrade.after_refused_rollbacks, helm="4"),
    "edited-acl": edited_acl.blocks_upgrades_until_it_is_fixed,
    "one-node": platforms.one_node,
    "umbrella": platforms.umbrella_chart,
    "openshift": platforms.arbitrary_user_id,
    "ipv6": platforms.ipv6_only,
    "ca-renewal": authority.renewal_with_a_new_key,
}

#: The scenarios whose pods and Services have only IPv6 addresses.
IPV6_ONLY = {"ipv6"}
