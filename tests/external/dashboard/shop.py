"""A bad night in a shop: a migration that hangs, a ring, lost holds, and a team near its quota. For checks and for pictures."""

from cluster import Cluster

TEAMS = {
    "orders": 'lock = ["*"]',
    "billing": 'lock = ["*"]\nlocks = 10',
    "oncall": 'force = ["*"]\nobserve = true',
    "look": 'read = ["payment:*"]',
}
ORDERS, BILLING, ONCALL, LOOK = (f"--auth-token-file={team}" for team in TEAMS)
MIGRATION = "migrate:orders-db"


def servers(size: int) -> Cluster:
    return Cluster(size, "--history=16MiB", teams=TEAMS)


def fill(cluster: Cluster) -> None:
    cluster.lock(MIGRATION, "deploy-41", ORDERS)
    cluster.lock("report:daily", "cron-2", BILLING)
    cluster.lose("stock:sku-114", "picker-3", ORDERS)
    cluster.must("revoke", "report:daily", "--now", "--reason=its host is gone", "--id=pager", ONCALL)
    cluster.must("unlock", MIGRATION, "--id=deploy-41", ORDERS)
    cluster.lose(MIGRATION, "deploy-42", ORDERS)
    cluster.lock(MIGRATION, "deploy-43", ORDERS, "--metadata=step=0147_add_index", "--metadata=runbook=https://wiki.example/migrations")
    cluster.lock("rollout:orders-api", "api-1", ORDERS)
    cluster.lock("leader:scheduler", "app-3", ORDERS)
    cluster.lock("ledger:eu", "month-end", BILLING)
    cluster.lock("audit:december", "export", BILLING)
    for number in range(1, 5):
        cluster.lock(f"payment:{number}", f"pay-{number}", BILLING)
        cluster.wait_for(MIGRATION, f"api-{number}", ORDERS)
    for name, waiter in [("rollout:orders-api", "checkout"), ("rollout:orders-api", "returns"), ("leader:scheduler", "app-5")]:
        cluster.wait_for(name, waiter, ORDERS)
    for name, waiter in [("ledger:eu", "export"), ("audit:december", "month-end"), ("payment:1", "refund")]:
        cluster.wait_for(name, waiter, BILLING)
