// Reports lock events to the application's hook, its logger, and the diagnostics channel. Hook and
// logger errors are caught.
"use strict";
const { channel } = require("./builtins.js").diagnosticsChannel;
const { debuglog, inspect } = require("./builtins.js").util;
const {
  AlreadyDone,
  InvalidArgument,
  LimitReached,
  NotAcquired,
  PermissionDenied,
  Unavailable,
} = require("./errors.js");
const { withJSON } = require("./json.js");

const events = channel("raftlock");
const debug = debuglog("raftlock");
const print = (/** @type {string} */ message) => debug("%s", message);
const DEFAULT_LOGGER = { debug: print, info: print, warn: print };

/** @typedef {import("../types.js").LockEvent} LockEvent */

class Reporter {
  #hook;
  #logger;

  /** @param {Pick<import("../types.js").ClientOptions, "onEvent" | "logger">} options */
  constructor({ onEvent, logger }) {
    this.#hook = onEvent;
    this.#logger = logger ?? (debug.enabled ? DEFAULT_LOGGER : undefined);
  }

  /** @param {() => LockEvent} create Called only if there is a listener. */
  emit(create) {
    if (!this.#hook && !this.#logger && !events.hasSubscribers) return;
    const event = withJSON(create());
    if (this.#logger) this.#log(...describe(event));
    events.publish(event);
    this.notify("onEvent", this.#hook, event);
  }

  /**
   * Reports the error that ends an acquire call.
   * @param {unknown} error
   * @param {unknown} names As the caller passed them, so they may be invalid.
   * @param {number} wait The call's limit on its wait.
   * @param {number} waitTime
   */
  emitFailure(error, names, wait = 0, waitTime = 0) {
    this.emit(() => ({
      type: "failed",
      names: /** @type {string[]} */ ([names].flat().filter((name) => typeof name === "string")),
      waitTime,
      failure: failureKind(error, wait),
    }));
  }

  /**
   * Like `emit`, but a loss must not go unnoticed for lack of a logger.
   * @param {LockEvent} event
   */
  emitLoss(event) {
    if (!this.#logger) this.warn(describe(event)[1]);
    this.emit(() => event);
  }

  /**
   * Reports a problem that would otherwise go unnoticed, so it is a process warning if the
   * application has set no logger.
   * @param {string} message
   */
  warn(message) {
    if (this.#logger) this.#log("warn", message);
    else process.emitWarning(message, "RaftLockWarning");
  }

  /**
   * Calls one of the application's callbacks, and logs its failure. A promise that it returns is
   * not awaited.
   * @template T
   * @param {string} name
   * @param {((value: T) => unknown) | undefined} callback
   * @param {T} value
   */
  notify(name, callback, value) {
    if (callback) {
      attempt(() => callback(value)).catch((error) =>
        this.#log("warn", `${name} failed: ${inspect(error)}`),
      );
    }
  }

  /**
   * @param {keyof import("../types.js").Logger} level
   * @param {string} message
   */
  #log(level, message) {
    // There is nowhere left to report a failure of the logger.
    attempt(() => this.#logger?.[level](`raftlock: ${message}`)).catch(() => {});
  }
}

/**
 * Calls `action` immediately, and turns an exception into a rejection.
 * @param {() => unknown} action
 */
async function attempt(action) {
  await action();
}

/**
 * @param {unknown} error
 * @param {number} wait
 * @returns {import("../types.js").FailureKind}
 */
function failureKind(error, wait) {
  if (error instanceof NotAcquired) return wait > 0 ? "timeout" : "busy";
  if (error instanceof AlreadyDone) return "done";
  if (error instanceof Unavailable) return "unavailable";
  if (error instanceof PermissionDenied) return "permission_denied";
  if (error instanceof LimitReached) return "limit_reached";
  if (error instanceof InvalidArgument) return "invalid_argument";
  return "other";
}

/**
 * @param {LockEvent} event
 * @returns {[keyof import("../types.js").Logger, string]}
 */
function describe(event) {
  if (event.type === "failover") {
    return ["info", `failing over from ${event.endpoint}: ${event.message}`];
  }
  if (event.type === "skipped") {
    return ["debug", `skipped ${event.name}: the job is done or not due`];
  }
  if (event.type === "failed") {
    const names = event.names.join(", ");
    return ["debug", `failed to acquire ${names} (${event.failure}, waited ${event.waitTime} ms)`];
  }
  if (event.type === "lost") {
    return [
      "warn",
      `${event.message} (${event.reason}, fencing token ${event.token}, held ${event.holdTime} ms)`,
    ];
  }
  const time = event.type === "acquired" ? `waited ${event.waitTime}` : `held ${event.holdTime}`;
  return [
    "debug",
    `${event.type} ${event.names.join(", ")} (fencing token ${event.token}, ${time} ms)`,
  ];
}

module.exports = { Reporter };
