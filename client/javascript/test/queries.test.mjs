// Listings, token checks, revocations and prefix watches.
import assert from "node:assert/strict";
import { describe, it } from "node:test";
import { InvalidArgument } from "raftlock";
import { TOGETHER, fake, refusal } from "./fake.mjs";

const held = (/** @type {string} */ resourceId, fencingToken = "1") => ({
  resourceId,
  holders: [{ fencingToken }],
});
const [AGAIN, END] = ["aborted", "permission_denied"].map((code) => ({ error: refusal(code) }));

/**
 * What a prefix watch yields for these streams, as `NAME=TOKEN`.
 * @param {import("./fake.mjs").Test} test
 * @param {object[][]} streams
 */
async function changes(test, ...streams) {
  const { client } = await fake(test, { Watch: (_, count) => streams[count - 1] });
  /** @type {string[]} */
  const seen = [];
  await assert.rejects(
    async () => {
      for await (const { name, holders } of client.watchAll("")) {
        seen.push(`${name}=${holders[0]?.token ?? ""}`);
      }
    },
    { name: "PermissionDenied" },
  );
  return seen;
}

describe("queries", TOGETHER, () => {
  it("lists all pages", async (t) => {
    const page = (/** @type {string} */ resourceId, nextPageToken = "") => ({
      locks: [{ resourceId }],
      nextPageToken,
    });
    const { client } = await fake(t, {
      ListLocks: ({ prefix, pageToken }) => (pageToken ? page(pageToken) : page(prefix, "b")),
    });
    assert.deepEqual(
      (await client.list("a")).map(({ name }) => name),
      ["a", "b"],
    );
  });

  it("checks and revokes by fencing token", async (t) => {
    const holders = [{ fencingToken: "1" }, { fencingToken: "2", done: true }];
    const { client, calls } = await fake(t, { probe: () => ({ holders }) });
    assert.deepEqual(await Promise.all([1n, 2n, 3n].map((token) => client.holds("a", token))), [
      true,
      false,
      false,
    ]);
    assert.equal(await client.revoke("a", 7n, { reason: "stuck" }), true);
    assert.deepEqual([calls.Revoke[0].fencingToken, calls.Revoke[0].reason], ["7", "stuck"]);
    await assert.rejects(client.revoke("a", Object(7)), InvalidArgument);
  });

  it("gives each name of a lock its own fencing token", async (t) => {
    const { client } = await fake(t, {
      Lock: (_, count) => ({ success: true, fencingToken: String(count) }),
    });
    // In UTF-16, the emoji would sort first.
    await client.using(["\u{1f512}", "\uff01"], (_, lock) => {
      assert.deepEqual(
        [lock.tokenOf("\uff01"), lock.tokenOf("\u{1f512}"), lock.token],
        [1n, 2n, 2n],
      );
      assert.throws(() => lock.tokenOf("other"), InvalidArgument);
    });
  });

  it("reports the locks that became free during a reconnect, once the listing is complete", async (t) => {
    const first = [
      { revision: 1, locks: ["a", "b", "c"].map((name) => held(name)), complete: true },
      AGAIN,
    ];
    const partial = [{ revision: 2, locks: [held("a")] }, AGAIN];
    const last = [
      { revision: 3, locks: [held("a")] },
      { revision: 3, locks: [held("c", "2"), { resourceId: "d" }], complete: true },
      END,
    ];
    assert.deepEqual(await changes(t, first, partial, last), ["a=1", "b=1", "c=1", "c=2", "b="]);
  });

  it("withholds the listing of a server that is behind until it catches up", async (t) => {
    const first = [{ revision: 5, locks: [held("a", "2")], complete: true }, AGAIN];
    const behind = { revision: 3, locks: [held("a"), held("b")], complete: true };
    const caughtUp = { revision: 5, locks: [held("a", "2")], complete: true };
    assert.deepEqual(await changes(t, first, [behind, AGAIN], [behind, caughtUp, END]), [
      "a=2",
      "b=1",
    ]);
  });
});
