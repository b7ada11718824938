// Lets `JSON.stringify` handle objects with a fencing token, which is a `bigint`.
"use strict";

/**
 * The `toJSON` property. It is not enumerable, so that the object is still deeply equal to a plain
 * literal.
 */
const TO_JSON = {
  configurable: true,
  writable: true,
  /** @this {{ token?: bigint }} */
  value() {
    return { ...this, token: this.token?.toString() };
  },
};

/**
 * @template {object} T
 * @param {T} record
 */
function withJSON(record) {
  return Object.defineProperty(record, "toJSON", TO_JSON);
}

module.exports = { withJSON };
