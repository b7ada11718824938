// Chooses the connection for new calls to one address.
//
// After an error it reconnects, because a load balancer may then choose another server. It keeps
// the old connection as a spare until the new one works: during a full outage, a Kubernetes Service
// refuses new connections.
"use strict";
const { now } = require("./clock.js");

/**
 * Many waits and watches need several connections, but servers limit the number of connections per
 * client address.
 */
const CONNECTIONS_MAX = 16;
/**
 * After a failed dial, attempts fail immediately for this long, so that thousands of renewals do
 * not each open a socket.
 */
const REDIAL_PAUSE = 50;
/**
 * How long a dial may hang before another starts in parallel. A load balancer may have chosen a
 * frozen server.
 */
const REDIAL_DELAY = 1000;
/**
 * The minimum time that a connection is kept despite errors, so that an election causes no
 * handshake storm.
 */
const RECONNECT_PAUSE = 500;

/** @typedef {import("./connection.js").Connection} Connection */

class Link {
  /** @type {Connection[]} The established connections that accept new calls. */
  #pool = [];
  /** @type {Connection[]} The connections being dialed, oldest first. */
  #dials = [];
  /** @type {Connection | undefined} */
  #spare;
  /** @type {Set<Connection>} All open connections, including retired ones. */
  #all = new Set();
  /** When a connection last joined the pool. */
  #joined = -Infinity;
  /** When a connection last failed without a response. */
  #failed = -Infinity;
  #dial;
  #hasRoom;

  /**
   * @param {(onChange: (connection: Connection) => void) => Connection} dial
   * @param {(connection: Connection) => boolean} hasRoom
   */
  constructor(dial, hasRoom = (connection) => connection.hasRoom) {
    this.#dial = dial;
    this.#hasRoom = hasRoom;
  }

  /** The previous connection, as a fallback while all dials hang. */
  get spare() {
    return this.#spare?.isOpen && this.#hasRoom(this.#spare) ? this.#spare : undefined;
  }

  /** A connection that has served a call and has spare capacity. Does not dial. */
  get proven() {
    return this.#pool.find(
      (connection) => connection.isOpen && connection.hasServed && this.#hasRoom(connection),
    );
  }

  /** When the oldest running dial began. */
  get dialingSince() {
    return this.#dials.at(0)?.began;
  }

  /** Whether a running dial has not completed its TCP connect. */
  get isConnecting() {
    return this.#dials.some((connection) => connection.isConnecting);
  }

  /** Whether a connection is established, even if it is full. */
  get isConnected() {
    return this.#pool.some((connection) => connection.isOpen);
  }

  get isFull() {
    return this.#pool.length >= CONNECTIONS_MAX && !this.#pool.some(this.#hasRoom);
  }

  /**
   * Describes the limit that a full link has reached, for error messages.
   * @param {string} calls What the link carries, in the plural.
   */
  describeLimit(calls) {
    const open = this.#pool.reduce((sum, it) => sum + Math.max(it.streams, it.batchedLocks), 0);
    const allowed = Math.min(...this.#pool.map((connection) => connection.peerStreamsMax));
    return `${open} ${calls} fill the limit of ${CONNECTIONS_MAX} connections, and the server or proxy allows ${allowed} streams on each`;
  }

  /**
   * Returns an established connection with spare capacity. If there is none, starts a dial, unless
   * one has just started or failed.
   */
  take() {
    for (const connection of this.#pool) {
      if (connection.isOpen) continue;
      if (connection.hasResponded) this.#remove(connection);
      else this.#fail(connection);
    }

    const found = this.#pool.find(this.#hasRoom);
    if (found?.hasServed) this.#replaceSpare(undefined);
    if (found || this.isFull) return found;

    const newest = this.#dials.at(-1);
    const isDialDue = newest
      ? now() - newest.began >= REDIAL_DELAY
      : now() - this.#failed >= REDIAL_PAUSE;
    if (isDialDue) {
      const connection = this.#dial((changed) => this.#changed(changed));
      this.#dials.push(connection);
      this.#all.add(connection);
    }
    return undefined;
  }

  /**
   * Makes later calls use a new connection instead of this one.
   * @param {Connection} connection
   */
  reconnect(connection) {
    if (!this.#pool.includes(connection)) return;
    if (!connection.hasResponded) {
      connection.retire();
      this.#fail(connection);
    } else if (now() - this.#joined >= RECONNECT_PAUSE) {
      this.#remove(connection);
      this.#replaceSpare(connection);
    }
  }

  /** Closes the connections once their calls have ended. */
  retire() {
    for (const connection of this.#pool.splice(0)) connection.retire();
    this.#replaceSpare(undefined);
  }

  close() {
    for (const connection of this.#all) {
      connection.retire(); // so that an aborted dial does not count as a server failure
      connection.close("the client is closed");
    }
  }

  /** @param {Connection} connection A connection that was just established or closed. */
  #changed(connection) {
    if (connection.end) {
      this.#all.delete(connection);
      if (!connection.hasResponded && [...this.#dials, ...this.#pool].includes(connection)) {
        this.#fail(connection);
      }
      return;
    }
    for (const other of this.#dials.splice(0)) if (other !== connection) other.retire();
    this.#join(connection);
  }

  /** @param {Connection} connection */
  #fail(connection) {
    this.#remove(connection);
    this.#failed = now();
    if (this.#spare?.isOpen) this.#join(this.#spare);
    this.#spare = undefined;
  }

  /** @param {Connection} connection */
  #join(connection) {
    this.#pool.unshift(connection);
    this.#joined = now();
  }

  /** @param {Connection} connection */
  #remove(connection) {
    this.#pool = this.#pool.filter((other) => other !== connection);
    this.#dials = this.#dials.filter((other) => other !== connection);
  }

  /** @param {Connection | undefined} connection */
  #replaceSpare(connection) {
    this.#spare?.retire();
    this.#spare = connection;
  }
}

module.exports = { Link };
