// The clock on which leases are counted.
"use strict";
const { os } = require("./builtins.js");
const { performance } = require("./builtins.js").perfHooks;

/**
 * Reading the boot clock opens a file. So it is read only when another clock has moved by this
 * much.
 */
const READ_INTERVAL = 100;

/** The boot clock advances in steps of 10 ms, so a difference below two steps may be rounding. */
const SUSPEND_MIN = 20;

/**
 * The first reading of both clocks. It is not taken when this module loads, because a startup
 * snapshot loads modules on another machine.
 * @type {{ steady: number, boot: number } | undefined}
 */
let first;
let slept = 0;
let lastRead = { steady: -Infinity, wall: 0 };

/** Monotonic time in milliseconds. On Linux, it includes time spent suspended. */
function now() {
  const steady = performance.now();
  // A jump of the wall clock is only a hint to check for a suspend. Its value never affects the
  // result.
  const wall = Date.now();
  if (steady - lastRead.steady > READ_INTERVAL || Math.abs(wall - lastRead.wall) > READ_INTERVAL) {
    lastRead = { steady, wall };
    // On Linux, the monotonic clock stops while the machine is suspended, but the boot clock keeps
    // running. The order of the readings ensures that a pause between them never counts as a
    // suspend.
    first ??= { steady, boot: bootClock() };
    const ahead = bootClock() - first.boot - (performance.now() - first.steady);
    if (ahead > slept + SUSPEND_MIN) slept = ahead;
  }
  return steady + slept;
}

/**
 * The time since boot, or NaN if unavailable. Only Linux is trusted, because other systems may
 * derive uptime from the wall clock.
 */
function bootClock() {
  try {
    return process.platform === "linux" ? os.uptime() * 1000 : NaN;
  } catch {
    return NaN;
  }
}

module.exports = { now };
