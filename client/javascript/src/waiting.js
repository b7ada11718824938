// Helpers for timeouts, abort signals, backoff and concurrency limits. None of them leaks a timer
// or a listener.
"use strict";

/**
 * The number of steps in `patiently`. It exceeds the number of event loop turns that a request and
 * its response take.
 */
const PATIENT_STEPS = 4;

/** @type {WeakMap<AbortSignal, Set<() => void>>} */
const listeners = new WeakMap();

/**
 * Calls `listener` when `signal` aborts, or immediately if it already has. Returns a function that
 * removes the listener. All callers share one event listener per signal, because Node warns about
 * more than ten, and is slow with thousands.
 * @param {AbortSignal | undefined} signal
 * @param {() => void} listener
 * @returns {() => void}
 */
function onAbort(signal, listener) {
  if (!signal || signal.aborted) {
    if (signal) listener();
    return () => {};
  }
  const all = listeners.get(signal) ?? listenTo(signal);
  all.add(listener);
  return () => all.delete(listener);
}

/** @param {AbortSignal} signal */
function listenTo(signal) {
  /** @type {Set<() => void>} */
  const all = new Set();
  listeners.set(signal, all);
  signal.addEventListener("abort", () => all.forEach((listener) => listener()), { once: true });
  return all;
}

/**
 * A signal that aborts when either input does, until `detach`. `AbortSignal.any` leaks memory with
 * long-lived signals on Node 20.
 * @param {AbortSignal} first
 * @param {AbortSignal | undefined} second
 */
function either(first, second) {
  if (!second) return { signal: first, detach: () => {} };
  const both = new AbortController();
  const undo = [first, second].map((signal) => onAbort(signal, () => both.abort(signal?.reason)));
  return { signal: both.signal, detach: () => undo.forEach((detach) => detach()) };
}

/**
 * Waits for `promise`. Rejects when `signal` aborts.
 * @template T
 * @param {AbortSignal | undefined} signal
 * @param {Promise<T>} promise
 * @returns {Promise<T>}
 */
async function unlessAborted(signal, promise) {
  let detach = () => {};
  try {
    return await new Promise((resolve, reject) => {
      detach = onAbort(signal, () => reject(signal?.reason));
      promise.then(resolve, reject);
    });
  } finally {
    detach();
  }
}

/**
 * The first result of `promises`, or `undefined` after `ms`. Rejects when `signal` aborts.
 * @template T
 * @param {number} ms
 * @param {AbortSignal | undefined} signal
 * @param {Promise<T>[]} promises
 * @returns {Promise<T | undefined>}
 */
async function within(ms, signal, ...promises) {
  let timer;
  let detach = () => {};
  try {
    return await new Promise((resolve, reject) => {
      timer = setTimeout(resolve, Math.max(1, Math.ceil(ms)), undefined);
      detach = onAbort(signal, () => reject(signal?.reason));
      for (const promise of promises) promise.then(resolve, reject);
    });
  } finally {
    clearTimeout(timer);
    detach();
  }
}

/**
 * Like `within`, but waits in steps. A blocked event loop uses up only one of them, so a response
 * that has arrived is still read.
 * @type {typeof within}
 */
const patiently = async (ms, signal, ...promises) => {
  let result;
  for (let step = 0; step < PATIENT_STEPS && !result; step++) {
    result = await within(ms / PATIENT_STEPS, signal, ...promises);
  }
  return result;
};

/**
 * Exponential backoff, capped at `most`. It has jitter, so that clients do not all retry at the
 * same time.
 * @param {number} round Starts at 1.
 * @param {number} most
 */
function backoff(round, most) {
  return Math.min(25 * 2 ** round, most) * (0.5 + Math.random() / 2);
}

/** A FIFO semaphore that limits the number of concurrent tasks. */
class Gate {
  #free;
  /** @type {Set<() => void>} One entry for each waiting task. */
  #queue = new Set();

  /** @param {number} places */
  constructor(places) {
    this.#free = places;
  }

  /**
   * Requests a slot. `turn` resolves when the slot is granted, and is undefined if one was free.
   * `leave` releases the slot or cancels the wait, and is idempotent.
   */
  enter() {
    let isInside = false;
    let wake = () => {};
    const admit = () => {
      this.#queue.delete(admit);
      this.#free--;
      isInside = true;
      wake();
    };
    /** @type {Promise<void> | undefined} */
    const turn = this.#free > 0 ? undefined : new Promise((resolve) => (wake = resolve));
    if (turn) this.#queue.add(admit);
    else admit();
    const leave = () => {
      this.#queue.delete(admit);
      if (!isInside) return;
      isInside = false;
      this.#free++;
      this.#queue.values().next().value?.();
    };
    return { turn, leave };
  }
}

module.exports = { Gate, backoff, either, onAbort, patiently, unlessAborted, within };
