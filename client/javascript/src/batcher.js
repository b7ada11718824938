// Collects the attempts of one method on one connection into Batch calls. To the layers above, each
// is still a single attempt.
//
// Methods never share a call, so that a buffering proxy cannot hold a release or renewal behind a
// wait.
"use strict";
const { BatchCall } = require("./batch-call.js");
const { now } = require("./clock.js");
const { unavailable } = require("./wire.js");

/** The maximum number of operations that a server accepts in one call. */
const OPERATIONS_MAX = 256;
/** Leaves a margin below the server's limit of 64 KiB per request. */
const BYTES_MAX = 60_000;
/**
 * A call is "fresh" for this many ms, or until its first result. An older call is probably waiting
 * for a lock, and must not delay other operations.
 */
const FRESH_TIME = 2;
/** While this many calls are fresh, operations queue and then share a call. */
const FRESH_MAX = 2;
/**
 * The maximum number of Renew batches in flight, and separately of Unlock batches. At a round trip
 * of 60 ms, this still allows one call every `FRESH_TIME`.
 */
const LEASE_CALLS_MAX = 32;
/**
 * How long a connection is used without Batch after a proxy has blocked it. The proxy may be
 * reconfigured.
 */
const REFUSAL_MEMORY = 60_000;
const CANCELED = unavailable("timed out waiting for a response");

/** @typedef {import("./server.js").Attempt} Attempt */
/** @typedef {import("./server.js").Outcome} Outcome */
/** @typedef {import("./server.js").Route} Route */
/** @typedef {import("./wire.js").Message} Message */

/**
 * @typedef {object} Transport
 * @property {() => import("node:http2").OutgoingHttpHeaders} headers Returns the headers for a
 *   Batch call.
 * @property {(route: Route, request: Message) => Attempt} sendUnary
 */

class Batcher {
  /**
   * The unsent operations: at most one per application call and one per held lock.
   * @type {Set<Operation>}
   */
  #queue = new Set();
  /** @type {Map<BatchCall, number>} The fresh calls and their send times, oldest first. */
  #fresh = new Map();
  #inFlight = 0;
  #isScheduled = false;
  /** @type {NodeJS.Timeout | undefined} */
  #timer;
  #connection;
  #member;
  #transport;

  /**
   * @param {import("./connection.js").Connection} connection
   * @param {string} method
   * @param {Transport} transport
   */
  constructor(connection, method, transport) {
    this.#connection = connection;
    this.#member = method.toLowerCase();
    this.#transport = transport;
  }

  /**
   * @param {Route} route
   * @param {Message} request
   * @param {(outcome: Outcome) => void} [onOrphan] See `Server.send`.
   * @returns {Attempt}
   */
  send(route, request, onOrphan) {
    if (this.#isRefused) return this.#transport.sendUnary(route, request);
    const operation = new Operation(
      route,
      request,
      `{"${this.#member}":${JSON.stringify(request)}}`,
    );
    if (operation.bytes > BYTES_MAX) return this.#transport.sendUnary(route, request);
    operation.onOrphan = onOrphan;
    operation.onCancel = this.#dequeue;
    this.#queue.add(operation);
    this.#count(1);
    this.#schedule();
    return operation;
  }

  get #isRefused() {
    return now() < this.#connection.refusesBatchUntil;
  }

  #dequeue = (/** @type {Operation} */ operation) => {
    if (this.#queue.delete(operation)) this.#count(-1);
  };

  /**
   * Updates the connection's count of batched Lock operations. These can wait for a long time, so
   * `Link` limits them per connection. The other methods are limited by `LEASE_CALLS_MAX` instead.
   * @param {number} change
   */
  #count(change) {
    if (this.#member === "lock") this.#connection.batchedLocks += change;
  }

  /**
   * Sends the queue at the end of this event loop turn, so that callers woken by the same response
   * share the next call. If no other release is in flight, a release is sent right after the
   * pending microtasks, because a waiter's grant depends on it.
   */
  #schedule() {
    if (this.#isScheduled || this.#queue.size === 0) return;
    this.#isScheduled = true;
    if (this.#member === "unlock" && this.#inFlight === 0) process.nextTick(this.#flush);
    else setImmediate(this.#flush);
  }

  #flush = () => {
    this.#isScheduled = false;
    while (this.#queue.size > 0 && (this.#member === "lock" || this.#inFlight < LEASE_CALLS_MAX)) {
      const time = now();
      for (const [call, sent] of this.#fresh) {
        if (time - sent >= FRESH_TIME) this.#fresh.delete(call);
      }
      if (this.#fresh.size >= FRESH_MAX && this.#queue.size < OPERATIONS_MAX) {
        if (!this.#timer) this.#timer = setTimeout(this.#wake, FRESH_TIME / 2);
        return;
      }
      this.#start(this.#take(), time);
    }
  };

  #wake = () => {
    this.#timer = undefined;
    this.#schedule();
  };

  /** Dequeues as many of the oldest operations as fit into one call. */
  #take() {
    const operations = [];
    let bytes = 0;
    for (const operation of this.#queue) {
      bytes += operation.bytes;
      if (bytes > BYTES_MAX || operations.length === OPERATIONS_MAX) break;
      this.#queue.delete(operation);
      operations.push(operation);
    }
    return operations;
  }

  /**
   * @param {Operation[]} operations
   * @param {number} time
   */
  #start(operations, time) {
    /** @type {BatchCall} */
    const call = new BatchCall(operations, this.#member, {
      answered: (count) => {
        this.#count(-count);
        if (this.#fresh.delete(call)) this.#schedule();
      },
      ended: () => {
        this.#inFlight--;
        this.#fresh.delete(call);
        this.#schedule();
      },
      unsupported: () => (this.#connection.refusesBatchUntil = now() + REFUSAL_MEMORY),
      resend: (operation) =>
        operation.follow(this.#transport.sendUnary(operation.route, operation.request)),
    });
    this.#inFlight++;
    this.#fresh.set(call, time);
    if (this.#isRefused) call.resendSingly();
    else call.send(this.#connection, this.#transport.headers, time);
  }
}

/** One attempt that is queued, in a Batch call, or was resent as a unary call. */
class Operation {
  /** Whether the operation has its outcome, was canceled, or was resent as a unary call. */
  isSettled = false;
  /** @type {number | undefined} When its Batch call was sent. */
  departed;
  /**
   * Set by the queue or call that currently owns the operation.
   * @type {(operation: Operation) => void}
   */
  onCancel = () => {};
  /** @type {((outcome: Outcome) => void) | undefined} */
  onOrphan;
  /** When the operation was queued. Leases are counted from this time. */
  #queued = now();
  /** @type {Attempt | undefined} */
  #unary;
  /** @type {(outcome: Outcome | Promise<Outcome>) => void} */
  #resolve = () => {};
  /** @type {Promise<Outcome>} */
  outcome = new Promise((resolve) => (this.#resolve = resolve));

  /**
   * @param {Route} route
   * @param {Message} request
   * @param {string} json The BatchOperation.
   */
  constructor(route, request, json) {
    this.route = route;
    this.request = request;
    this.json = json;
    /** The encoded size, including the separating comma. */
    this.bytes = Buffer.byteLength(json) + 1;
  }

  sent() {
    return this.#unary?.sent() ?? this.departed ?? -Infinity;
  }

  mayHaveArrived() {
    return this.#unary?.mayHaveArrived() ?? this.departed !== undefined;
  }

  cancel = () => {
    this.#unary?.cancel();
    if (this.isSettled) return;
    this.fail(CANCELED);
    this.onCancel(this);
  };

  /**
   * @param {Message} answer
   * @param {string | undefined} cluster
   */
  answer(answer, cluster) {
    const outcome = { route: this.route, sent: this.#queued, answer, cluster };
    if (this.isSettled && answer.success) this.onOrphan?.(outcome);
    this.#settle(outcome);
  }

  /**
   * @param {import("./wire.js").Failure} failure
   * @param {string} [cluster]
   */
  fail(failure, cluster) {
    this.#settle({ route: this.route, sent: this.#queued, answer: {}, cluster, failure });
  }

  /** @param {Attempt} unary */
  follow(unary) {
    this.#unary = unary;
    this.#settle(unary.outcome);
  }

  /** @param {Outcome | Promise<Outcome>} outcome */
  #settle(outcome) {
    if (!this.isSettled) this.#resolve(outcome);
    this.isSettled = true;
  }
}

module.exports = { Batcher, Operation };
