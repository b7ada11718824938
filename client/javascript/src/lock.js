// The lock object that the application receives. `Lock` in types.d.ts documents it.
"use strict";
const { demand, leaseTtl, metadataOf, retention } = require("./options.js");

class Lock {
  /** Defines `signal` as an own property, so that `{ ...lock }` includes it. */
  static #signal = {
    enumerable: true,
    /** @this {Lock} */
    get() {
      return this.#hold.signal;
    },
  };
  #hold;

  /**
   * @param {import("./hold.js").Hold} hold
   * @param {{ names: string[], token: bigint }} grant
   */
  constructor(hold, { names, token }) {
    this.#hold = hold;
    this.names = names;
    this.token = token;
    Object.defineProperty(this, "signal", Lock.#signal);
  }

  get signal() {
    return this.#hold.signal;
  }

  get revocation() {
    return this.#hold.revocation;
  }

  /** @param {string} name */
  tokenOf(name) {
    const lease = this.#hold.leases.find(({ claim }) => claim.name === name);
    demand(
      lease !== undefined,
      `tokenOf needs one of the lock's names, got ${JSON.stringify(name)}`,
    );
    return lease.claim.token;
  }

  check() {
    this.#hold.check();
    this.#hold.throwIfTold();
  }

  remaining() {
    return this.#hold.remaining();
  }

  /** @param {number} ttl */
  async extend(ttl) {
    const checked = leaseTtl(ttl, this.#hold.terms.lockDelay);
    await this.#hold.change((lease) => lease.extend(checked));
    return this;
  }

  /** @param {Record<string, string>} metadata */
  async annotate(metadata) {
    const checked = metadataOf(metadata);
    await this.#hold.change((lease) => lease.annotate(checked));
  }

  /** @param {number} keep */
  async finish(keep) {
    const { names, fields } = this.#hold.terms;
    demand(
      names.length === 1 && !("mode" in fields),
      "only a single, exclusive lock can be marked done",
    );
    await this.#hold.finish(retention(keep));
  }

  release() {
    const released = this.#hold.release().then((loss) => loss && this.#hold.throwLoss(loss));
    // A release that nobody awaits must not end the process. An `async` function would return
    // another promise, which is not marked as handled.
    released.catch(() => {});
    return released;
  }

  async [Symbol.asyncDispose]() {
    // Throwing the loss again would wrap it in a `SuppressedError`.
    if (this.#hold.hasThrownLoss) await this.#hold.release();
    else await this.release();
  }

  toJSON() {
    return { names: this.names, token: String(this.token) };
  }
}

module.exports = { Lock };
