// The thresholds of a failover, in ms. Only tests change them: a busy machine must not reorder their scripted calls.
"use strict";

const timing = {
  /** Of silence before a probe, and for its response. A slow network raises it. */
  graceMin: 500,
  /** A dial that takes longer is joined by one to the next server, as in RFC 8305. */
  staggerDelay: 250,
  /** How long one server has for a response that needs no wait. */
  attemptLimit: 2000,
  /** After which a watch is reopened. A server sends a line every 5 s. */
  watchSilence: 12_000,
};

module.exports = { timing };
