// One Batch call. It sends several operations, and delivers each result as soon as its line of the
// response arrives.
"use strict";
const { cancel } = require("./connection.js");
const {
  MESSAGE_MAX,
  PORT_HINT,
  fromBatchError,
  fromException,
  isSingleServer,
  parse,
  toFailure,
  unavailable,
} = require("./wire.js");

const HUNG_UP = unavailable("connection closed by the server");

/** @typedef {import("./batcher.js").Operation} Operation */
/** @typedef {import("./wire.js").Failure} Failure */

/**
 * @typedef {object} Owner
 * @property {(count: number) => void} answered Called with the number of operations that are no
 *   longer pending in this call.
 * @property {() => void} ended Called once, when no caller is waiting for a result any more.
 * @property {() => void} unsupported Called if a proxy blocks Batch.
 * @property {(operation: Operation) => void} resend Resends an unexecuted operation as a unary
 *   call.
 */

class BatchCall {
  /**
   * The operations by index. Each is cleared when its result arrives.
   * @type {(Operation | undefined)[]}
   */
  #operations;
  #unanswered;
  /** The number of operations that have no result yet and are not canceled. */
  #wanted;
  #hasEnded = false;
  #member;
  #owner;
  /** @type {import("node:http2").ClientHttp2Stream | undefined} */
  #stream;
  /** @type {number | undefined} */
  #status;
  /** @type {string | undefined} */
  #cluster;
  /** An incomplete line, or the body of an HTTP error. */
  #text = "";

  /**
   * @param {Operation[]} operations
   * @param {string} member The field of a BatchResult that has the response.
   * @param {Owner} owner
   */
  constructor(operations, member, owner) {
    this.#operations = operations;
    this.#unanswered = this.#wanted = operations.length;
    this.#member = member;
    this.#owner = owner;
  }

  /**
   * @param {import("./connection.js").Connection} connection
   * @param {() => import("node:http2").OutgoingHttpHeaders} headers
   * @param {number} time
   */
  send(connection, headers, time) {
    const operations = /** @type {Operation[]} */ (this.#operations);
    try {
      if (connection.end) throw new Error(connection.end.why);
      this.#stream = connection.request(
        headers(),
        `{"operations":[${operations.map(({ json }) => json).join(",")}]}`,
      );
    } catch (error) {
      this.#fail(fromException(error));
      return;
    }
    const onCancel = () => {
      this.#wanted--;
      this.#endIfUnwanted();
    };
    for (const operation of operations) {
      operation.departed = time;
      operation.onCancel = onCancel;
    }
    this.#stream
      .on("response", (response) => {
        this.#status = response[":status"];
        this.#cluster = response["raftlock-cluster-id"]?.toString();
        // Do not wait for the body: a server that responds before it has read the request may reset
        // the stream.
        if (this.#status === 404) this.#rejected();
      })
      .on("data", (part) => this.#read(String(part)))
      .on("end", () => this.#readEnd())
      .on("error", (error) => this.#fail(fromException(error)))
      .on("close", () => this.#fail(HUNG_UP));
  }

  /**
   * Resends the operations as unary calls. Use this only if the server has executed none of them.
   */
  resendSingly() {
    this.#drain((operation) => operation.isSettled || this.#owner.resend(operation));
  }

  /** @param {string} part */
  #read(part) {
    if (this.#unanswered === 0) return;
    this.#text += part;
    if (this.#status === 200 && part.includes("\n")) {
      const lines = this.#text.split("\n");
      this.#text = lines.pop() ?? "";
      for (const line of lines) this.#readLine(line);
    }
    if (this.#text.length > MESSAGE_MAX) this.#abort(unavailable("response too large"));
  }

  #readEnd() {
    if (this.#unanswered === 0 || this.#status === undefined) return;
    if (this.#status === 200) this.#readLine(this.#text);
    else this.#rejected();
  }

  /** @param {string} line */
  #readLine(line) {
    if (line.trim() === "") return;
    const message = parse(line);
    const results = message?.results ?? [];
    if (!message || !Array.isArray(results)) {
      this.#abort(this.#unrecognized());
    } else if (message.error) {
      // Whatever its code, this error is not a rejection, because the remaining operations may have
      // been executed.
      this.#abort({ ...toFailure(Object(message.error)), code: "unavailable", reason: undefined });
    } else {
      const before = this.#unanswered;
      for (const result of results) this.#deliver(Object(result));
      this.#owner.answered(before - this.#unanswered);
      this.#endIfUnwanted();
    }
  }

  /**
   * @param {import("./wire.js").Message} result A BatchResult. Fields with default values may be
   *   omitted.
   */
  #deliver({ index = 0, error, [this.#member]: answer }) {
    const operation = this.#operations[Number(index)];
    if (!operation) return;
    this.#operations[Number(index)] = undefined;
    this.#unanswered--;
    if (!operation.isSettled) this.#wanted--;
    if (answer) operation.answer(answer, this.#cluster);
    else operation.fail(error ? fromBatchError(error) : this.#unrecognized(), this.#cluster);
  }

  /** Handles an HTTP error status. */
  #rejected() {
    const [status, body] = [this.#status, parse(this.#text)];
    const failure = typeof body?.code === "string" ? toFailure(body) : undefined;
    // A 403 or 405 without a RaftLock error body comes from a proxy that blocks unknown paths.
    if (
      status === 404 ||
      failure?.code === "unimplemented" ||
      (!failure && (status === 403 || status === 405))
    ) {
      this.#owner.unsupported();
      this.resendSingly();
    } else if ((status === 400 && !isSingleServer(failure)) || status === 413) {
      // One operation that the server cannot parse must not fail its neighbors.
      this.resendSingly();
    } else {
      this.#fail(failure ?? this.#unrecognized());
    }
  }

  #unrecognized() {
    return unavailable(`not a RaftLock response (HTTP ${this.#status}): ${PORT_HINT}`);
  }

  /** @param {Failure} failure */
  #abort(failure) {
    this.#fail(failure);
    if (this.#stream) cancel(this.#stream);
  }

  /** @param {Failure} failure */
  #fail(failure) {
    this.#drain((operation) => operation.fail(failure, this.#cluster));
  }

  /** @param {(operation: Operation) => unknown} settle Gets each operation that has no result. */
  #drain(settle) {
    if (this.#unanswered === 0) return;
    this.#owner.answered(this.#unanswered);
    this.#unanswered = this.#wanted = 0;
    for (const operation of this.#operations.splice(0)) if (operation) settle(operation);
    this.#endIfUnwanted();
  }

  /**
   * Ends the call once no caller is waiting. Closing the stream earlier would cancel all of its
   * pending operations.
   */
  #endIfUnwanted() {
    if (this.#wanted > 0 || this.#hasEnded) return;
    this.#hasEnded = true;
    if (this.#unanswered > 0 && this.#stream) cancel(this.#stream);
    this.#owner.ended();
  }
}

module.exports = { BatchCall };
