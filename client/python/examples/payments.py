"""
A payment service that charges each payment once, no matter how many processes and tasks work on the same payments.

    python payments.py payments.db

Set RAFTLOCK_ENDPOINTS and start any number of instances. If you `kill -9` one, the others take over its payments when its lease expires.
docs/guides/payments.md explains what each step of `pay` prevents.
"""

from __future__ import annotations

import asyncio
import sqlite3
import sys

import raftlock

WORKERS = 8

SCHEMA = """
CREATE TABLE IF NOT EXISTS payments (
    id INTEGER PRIMARY KEY, cents INTEGER NOT NULL, state TEXT NOT NULL DEFAULT 'open', token INTEGER NOT NULL DEFAULT 0, began BIGINT
);
CREATE TABLE IF NOT EXISTS ledger (payment INTEGER PRIMARY KEY, cents INTEGER NOT NULL);
WITH RECURSIVE ids(id) AS (SELECT 1 UNION ALL SELECT id + 1 FROM ids WHERE id < 40)
INSERT OR IGNORE INTO payments (id, cents) SELECT id, 500 FROM ids;
"""

# A provider that has forgotten the idempotency key would charge again, so look older payments up at the provider instead.
CLAIMABLE = "(state = 'open' OR state = 'charging' AND began > strftime('%s', 'now') - 23 * 3600)"


async def charge(idempotency_key: str, cents: int) -> bool:
    """A stand-in for your payment provider. Return `False` only for a definite decline, and raise `OSError` if the outcome is unknown."""
    await asyncio.sleep(0.01)
    return True


async def pay(client: raftlock.AsyncClient, database: sqlite3.Connection, payment: int) -> bool:
    """Return whether this call recorded a charge. After an exception, the customer may have been charged: call again."""
    key = f"payment:{payment}"
    async with client.lock(key, ttl=10, wait=5) as guard:
        row = {"id": payment, "token": guard.token}
        with database:  # commits the claim before the provider is called
            claim = f"""UPDATE payments SET state = 'charging', token = :token, began = coalesce(began, strftime('%s', 'now'))
                        WHERE id = :id AND token <= :token AND {CLAIMABLE}"""
            if database.execute(claim, row).rowcount == 0:
                return False  # finished, too old, or claimed by a newer holder
            [cents] = database.execute("SELECT cents FROM payments WHERE id = :id", row).fetchone()
        # A lost lock, a timeout or a network error leaves the payment `charging`: the outcome is unknown.
        approved = await asyncio.wait_for(charge(key, cents), timeout=10)
        with database:
            record = "UPDATE payments SET state = :state WHERE id = :id AND token = :token AND state = 'charging'"
            if database.execute(record, {**row, "state": "charged" if approved else "declined"}).rowcount == 0:
                return False  # this process was paused, and a newer holder has taken over
            if approved:
                database.execute("INSERT INTO ledger VALUES (?, ?)", [payment, cents])
        return approved


async def main(file: str) -> None:
    database = sqlite3.connect(file, timeout=30)
    database.executescript(SCHEMA)
    unfinished = f"SELECT id FROM payments WHERE {CLAIMABLE} ORDER BY random() LIMIT 1"
    charged = 0
    async with raftlock.AsyncClient() as client:

        async def worker() -> None:
            nonlocal charged
            while payment := database.execute(unfinished).fetchone():
                try:
                    if await pay(client, database, payment[0]):
                        charged += 1
                        continue
                except (raftlock.NotAcquired, raftlock.LockLost, raftlock.Unavailable, OSError) as error:
                    print(f"payment {payment[0]} will be retried: {error!r}", file=sys.stderr)
                await asyncio.sleep(1)

        async with asyncio.TaskGroup() as workers:
            for _ in range(WORKERS):
                workers.create_task(worker())
    print(f"charged {charged} payments")


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
