// The failover timeouts, in ms. Only tests change them, so that a busy machine does not cause
// retries of their scripted calls.
"use strict";

const timing = {
  /**
   * How long a connection may be silent before it is probed, and the probe's timeout. Both are
   * longer on a slow network.
   */
  probeTimeoutMin: 500,
  /** How long a dial may take before the next server is dialed in parallel, as in RFC 8305. */
  staggerDelay: 250,
  /** The timeout for one attempt of a request that does not wait. */
  attemptTimeout: 2000,
  /** How long a failover skips a server that has timed out: about one election. */
  avoidFrozen: 1000,
  /** How long a search for the leader waits for a TCP connect, during which Node cannot exit. */
  searchConnectLimit: 500,
  /** How long a client waits for the cluster IDs of its other addresses. See survey.js. */
  surveyLimit: 500,
  /** How long a watch may be silent before it is reopened. A server sends a line every 5 s. */
  watchSilence: 12_000,
};

module.exports = { timing };
