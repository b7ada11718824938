// Converts the servers' JSON into the client's results and errors. In that JSON, 64-bit integers
// are strings.
"use strict";
const { InvalidArgument, LimitReached, PermissionDenied, RaftLockError } = require("./errors.js");
const { withJSON } = require("./json.js");

/**
 * The maximum length of a message in characters. The largest is 384 KiB as protobuf, which JSON
 * escaping can inflate sixfold.
 */
const MESSAGE_MAX = 4 << 20;
/** A hint for unrecognized responses, because the peer and metrics ports speak HTTP too. */
const PORT_HINT =
  "check that this is the client port (50051 by default) and that any proxy has a healthy backend";
/** The header that keeps a server from forwarding a call to the leader. */
const NO_FORWARD = { "raftlock-no-forward": "1" };
/** Caps the retry delay that a server asks for, because a queue position is kept for only 10 s. */
const RETRY_DELAY_MAX = 5000;
/** The failure of an attempt or a probe that has timed out. */
const SILENCE = unavailable("timed out waiting for a response");
const REFUSALS = new Map([
  ["invalid_argument", InvalidArgument],
  ["permission_denied", PermissionDenied],
  ["unauthenticated", PermissionDenied],
  ["resource_exhausted", LimitReached],
]);

/** @typedef {Record<string, any>} Message A message of raftlock.proto. */
/**
 * @typedef {object} Failure
 * @property {string} code
 * @property {string} message
 * @property {string} [reason]
 * @property {number} [retryDelay]
 * @property {Record<string, string>} [metadata]
 */

/**
 * Returns `undefined` if the text is not a JSON object.
 * @param {string} text
 * @returns {Message | undefined}
 */
function parse(text) {
  try {
    return text.trimStart().startsWith("{") ? JSON.parse(text) : undefined;
  } catch {
    return undefined;
  }
}

/**
 * @param {string} message
 * @returns {Failure}
 */
function unavailable(message) {
  return { code: "unavailable", message };
}

/**
 * @param {Message} error An error of the Connect protocol.
 * @returns {Failure}
 */
function toFailure({ code, message, details }) {
  const { reason, metadata, retryDelay } = Object.assign(
    {},
    ...[details].flat().map((detail) => detail?.debug),
  );
  return {
    code,
    message: String(message ?? code),
    reason,
    metadata,
    retryDelay: Math.min(parseFloat(retryDelay) * 1000 || 0, RETRY_DELAY_MAX),
  };
}

/**
 * @param {Message} error A BatchError. Fields with default values may be omitted.
 * @returns {Failure}
 */
function fromBatchError({ code = "unknown", message, reason, metadata, retryAfterMs }) {
  const retryDelay = Math.min(Number(retryAfterMs) || 0, RETRY_DELAY_MAX);
  return {
    code,
    message: String(message || code),
    reason: reason || undefined,
    metadata,
    retryDelay,
  };
}

/** @param {unknown} error From a connection or a stream. */
function fromException(error) {
  const { reason, message } = Object(Object(error).cause ?? error);
  return unavailable(reason ?? message);
}

/**
 * Whether another attempt may succeed.
 * @param {Failure} failure
 */
function isRetryable({ code, reason }) {
  return (
    ["unavailable", "deadline_exceeded", "aborted", "canceled"].includes(code) ||
    reason === "RATE_LIMITED"
  );
}

/**
 * Whether a server sent this error. Failures that the client creates have no `retryDelay`.
 * @param {Failure} failure
 */
function isFromServer({ retryDelay }) {
  return retryDelay !== undefined;
}

/**
 * Whether the attempt is known to have had no effect.
 * @param {Failure} failure
 */
function isRefusal(failure) {
  return REFUSALS.has(failure.code) || isSingleServer(failure);
}

/**
 * Whether the server has rejected a whole call because it is alone in its cluster.
 * @param {Failure | undefined} failure
 */
function isSingleServer(failure) {
  return failure?.reason === "SINGLE_SERVER";
}

/** @param {Failure} failure */
function toError(failure) {
  const Kind = REFUSALS.get(failure.code) ?? RaftLockError;
  return new Kind(failure.message, { cause: failure });
}

/**
 * The server's failure from which `toError` created this error, or an empty object for other
 * errors.
 * @param {unknown} error
 * @returns {Partial<Failure>}
 */
function refusalOf(error) {
  return error instanceof RaftLockError ? Object(error.cause) : {};
}

/**
 * @param {Message} answer A Renew response or a holder.
 * @returns {import("../types.js").Revocation}
 */
function toRevocation({ revokedBy = "", revokedReason = "" }) {
  return { by: revokedBy, reason: revokedReason };
}

/**
 * @param {Message} lock A GetLockResponse.
 * @returns {import("../types.js").LockInfo}
 */
function toLockInfo({ resourceId, holders = [], holderCount = 0, queueLength = 0 }) {
  return {
    name: resourceId,
    holders: holders.map(toHolder),
    holderCount,
    waiterCount: queueLength,
  };
}

/**
 * @param {Message} holder
 * @returns {import("../types.js").Holder}
 */
function toHolder(holder) {
  const { owner, fencingToken, mode, metadata = {}, remainingMs = 0, done = false } = holder;
  return withJSON({
    owner,
    token: BigInt(fencingToken),
    mode: toMode(mode),
    metadata,
    remaining: Number(remainingMs),
    done,
    revocation: holder.revokedBy ? toRevocation(holder) : undefined,
  });
}

/**
 * @param {Message} summary
 * @returns {import("../types.js").LockSummary}
 */
function toLockSummary(summary) {
  const {
    resourceId,
    owner = "",
    fencingToken = 0,
    mode,
    remainingMs = 0,
    holderCount = 0,
    queueLength = 0,
  } = summary;
  return withJSON({
    name: resourceId,
    owner,
    token: BigInt(fencingToken),
    mode: toMode(mode),
    remaining: Number(remainingMs),
    holderCount,
    waiterCount: queueLength,
    done: Boolean(summary.done),
    revoked: Boolean(summary.revoked),
  });
}

function toMode(mode = "MODE_EXCLUSIVE") {
  return /** @type {import("../types.js").Holder["mode"]} */ (
    mode.replace("MODE_", "").toLowerCase()
  );
}

/** @param {import("../types.js").LockInfo} lock */
function isFree({ holders, waiterCount }) {
  return holders.length === 0 && waiterCount === 0;
}

module.exports = {
  MESSAGE_MAX,
  NO_FORWARD,
  PORT_HINT,
  SILENCE,
  fromBatchError,
  fromException,
  isFree,
  isFromServer,
  isRefusal,
  isRetryable,
  isSingleServer,
  parse,
  refusalOf,
  toError,
  toFailure,
  toLockInfo,
  toLockSummary,
  toRevocation,
  unavailable,
};
