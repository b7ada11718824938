// Checks what callers pass, and fills in the defaults. The lengths of names and metadata are
// checked by the servers.
"use strict";
const { SocketAddress, isIPv4, isIPv6 } = require("./builtins.js").net;
const { hostname } = require("./builtins.js").os;
const { inspect, types } = require("./builtins.js").util;
const { InvalidArgument } = require("./errors.js");
const { ScheduledRun } = require("./schedule.js");

const DAY = 86_400_000;
/** The maximum number of lock names in one request, as in the Rust SDK. */
const NAMES_MAX = 64;
/** The same limit as in the Rust SDK. */
const LOCK_DELAY_MAX = 60_000;
const LOCK_OPTIONS = [
  "ttl",
  "wait",
  "metadata",
  "signal",
  "onRevoked",
  "backgroundRelease",
  "autoRenew",
  "lockDelay",
  "maxHold",
];
const STRING_OPTIONS = /** @type {const} */ (["tls", "authToken", "authTokenFile", "owner"]);
const CLIENT_OPTIONS = [
  ...STRING_OPTIONS,
  "tlsPem",
  "tlsSystemRoots",
  "ttl",
  "maxHold",
  "connectTimeout",
  "onEvent",
  "logger",
];

/** @typedef {{ name: string, host: string, port: number }} Endpoint */
/** @typedef {import("../types.js").ClientOptions} ClientOptions */
/**
 * @typedef {{ endpoints: Endpoint[], owner: string }
 *   & Pick<ClientOptions, "tls" | "tlsPem" | "authToken" | "authTokenFile">} Settings
 */
/** @typedef {ReturnType<typeof clientDefaults>} Defaults */
/** @typedef {{ scheduled?: ScheduledRun, marksDone?: boolean }} Job */
/** @typedef {import("./candidate.js").Candidate} Candidate */
/** @typedef {Job & { candidate?: Candidate, isUnscoped?: boolean }} Form */
/** @typedef {ReturnType<typeof lockTerms> & Form} Terms */

/**
 * Checks the options that do not concern the connection.
 * @param {ClientOptions} options
 */
function clientDefaults(options) {
  knownOptions(options, CLIENT_OPTIONS);
  const { ttl = 30_000, maxHold = Infinity, connectTimeout = 5000, onEvent, logger } = options;
  demand(onEvent === undefined || typeof onEvent === "function", "onEvent must be a function");
  const isLogger =
    logger === undefined ||
    ["debug", "info", "warn"].every((level) => typeof Object(logger)[level] === "function");
  demand(isLogger, "logger must have the methods debug, info and warn");
  return {
    ttl: leaseTtl(ttl, 0),
    maxHold: milliseconds("maxHold", maxHold, 1, Infinity),
    connectTimeout: milliseconds("connectTimeout", connectTimeout, 1, DAY),
  };
}

/**
 * @param {string | readonly string[] | undefined} list
 * @param {ClientOptions} options
 * @returns {Settings}
 */
function clientSettings(list, options) {
  for (const key of STRING_OPTIONS) {
    demand(
      options[key] === undefined || typeof options[key] === "string",
      `${key} must be a string`,
    );
  }
  const { env } = process;
  const tlsPem = pemOf(options);
  const { tls = tlsPem ? undefined : env.RAFTLOCK_TLS, owner = `${hostname()}:${process.pid}` } =
    options;
  const { authToken, authTokenFile } =
    (options.authToken ?? options.authTokenFile) === undefined
      ? { authToken: env.RAFTLOCK_AUTH_TOKEN, authTokenFile: env.RAFTLOCK_AUTH_TOKEN_FILE }
      : options;
  demand(owner !== "" && Buffer.byteLength(owner) <= 256, "owner must be 1 to 256 bytes");

  const parts = [list ?? env.RAFTLOCK_ENDPOINTS ?? ""].flat();
  demand(
    parts.every((part) => typeof part === "string"),
    "endpoints must be strings; pass options as the second argument",
  );
  const texts = parts
    .join(",")
    .split(",")
    .map((text) => text.trim())
    .filter(Boolean);
  demand(
    texts.length > 0,
    'no endpoints configured: pass a list such as "n1:50051,n2:50051", or set RAFTLOCK_ENDPOINTS',
  );
  const isSecure = Boolean(tls || tlsPem);
  const endpoints = texts.map((text) => endpoint(text, isSecure));
  if ((authToken || authTokenFile) && !isSecure) {
    for (const { name, host } of endpoints) {
      demand(isThisMachine(host), `an auth token requires TLS: ${name} is not a loopback address`);
    }
  }
  return { endpoints, tls, tlsPem, authToken, authTokenFile, owner };
}

/**
 * The TLS settings that do not come from a directory. Without `ca`, they trust the system's roots.
 * @param {ClientOptions} options
 */
function pemOf({ tls, tlsPem, tlsSystemRoots = false }) {
  demand(typeof tlsSystemRoots === "boolean", "tlsSystemRoots must be a boolean");
  if (tlsPem === undefined && !tlsSystemRoots) return undefined;
  demand(!tls, "tls cannot be combined with tlsPem or tlsSystemRoots");
  const pem = tlsPem ?? {};
  knownOptions(pem, ["ca", "cert", "key"]);
  for (const [key, value] of Object.entries(pem)) {
    demand(
      value === undefined || typeof value === "string" || ArrayBuffer.isView(value),
      `tlsPem.${key} must be a string or a Buffer`,
    );
  }
  // Omitting the CA by mistake must not make the client trust every public CA.
  demand(
    (pem.ca === undefined) === tlsSystemRoots,
    "set either tlsPem.ca or tlsSystemRoots, but not both",
  );
  return pem;
}

/**
 * @param {import("../types.js").Names} given
 * @param {import("../types.js").LockOptions} options
 * @param {Defaults} defaults
 */
function lockTerms(given, options, defaults) {
  knownOptions(options, [...LOCK_OPTIONS, "shared", "permits", "capacity"]);
  const {
    ttl = defaults.ttl,
    wait = Infinity,
    shared = false,
    permits,
    capacity,
    metadata = {},
    signal,
    onRevoked,
  } = options;
  const {
    backgroundRelease = false,
    autoRenew = true,
    lockDelay: delay = 0,
    maxHold = defaults.maxHold,
  } = options;
  const names = [given].flat().map(lockName);
  demand(
    names.length >= 1 && names.length <= NAMES_MAX,
    `expected 1 to ${NAMES_MAX} lock names, got ${names.length}`,
  );
  demand(new Set(names).size === names.length, "duplicate lock names are not allowed");
  demand(typeof shared === "boolean", "shared must be a boolean");
  demand(typeof backgroundRelease === "boolean", "backgroundRelease must be a boolean");
  demand(typeof autoRenew === "boolean", "autoRenew must be a boolean");
  demand(
    onRevoked === undefined || typeof onRevoked === "function",
    "onRevoked must be a function",
  );
  /** @type {object} */
  let mode = shared ? { mode: "MODE_SHARED" } : {};
  if (permits !== undefined || capacity !== undefined) {
    const taken = permits ?? 1;
    const all = capacity ?? 0;
    demand(!shared, "shared cannot be combined with permits or capacity");
    demand(
      [taken, all].every(Number.isInteger) && taken >= 1 && taken <= all,
      "permits must be an integer from 1 to capacity",
    );
    mode = { mode: "MODE_PERMITS", permits: taken, capacity: all };
  }
  const lockDelay = milliseconds("lockDelay", delay, 0, LOCK_DELAY_MAX);
  return {
    names,
    wait: milliseconds("wait", wait, 0, Infinity),
    maxHold: milliseconds("maxHold", maxHold, 1, Infinity),
    // The servers see the lock delay as part of the TTL.
    fields: {
      ...mode,
      ttlMs: leaseTtl(ttl, lockDelay) + lockDelay,
      metadata: metadataOf(metadata),
    },
    lockDelay,
    autoRenew,
    signal,
    onRevoked,
    backgroundRelease,
  };
}

/**
 * @param {string} name
 * @param {import("../types.js").OnceOptions} options
 * @param {Defaults} defaults
 */
function onceTerms(name, options, defaults) {
  knownOptions(options, ["keep", ...LOCK_OPTIONS]);
  const { keep, ...rest } = options;
  return { ...lockTerms(lockName(name), rest, defaults), keep: retention(keep) };
}

/**
 * @param {string} name
 * @param {import("../types.js").EveryOptions} options
 * @param {Defaults} defaults
 */
function everyTerms(name, options, defaults) {
  knownOptions(options, ["period", "minGap", "startedAt", "onSkip", ...LOCK_OPTIONS]);
  const { period, minGap, startedAt, onSkip, ...rest } = options;
  demand(onSkip === undefined || typeof onSkip === "function", "onSkip must be a function");
  demand(
    startedAt === undefined || (types.isDate(startedAt) && !Number.isNaN(startedAt.getTime())),
    `startedAt must be a valid Date, got ${inspect(startedAt)}`,
  );

  const periodMs = milliseconds("period", period, 1000, 366 * DAY);
  const minGapMs =
    minGap === undefined ? undefined : milliseconds("minGap", minGap, 1, periodMs - 1);
  return {
    ...lockTerms(lockName(name), rest, defaults),
    scheduled: new ScheduledRun(periodMs, minGapMs, startedAt),
    onSkip,
  };
}

/**
 * @param {unknown} ttl
 * @param {number} lockDelay
 */
function leaseTtl(ttl, lockDelay) {
  return milliseconds(
    lockDelay ? `ttl (with a lockDelay of ${lockDelay} ms)` : "ttl",
    ttl,
    1000,
    DAY - lockDelay,
  );
}

/** @param {unknown} keep */
function retention(keep) {
  return milliseconds("keep", keep, 1000, 366 * DAY);
}

/** @param {Record<string, string>} metadata */
function metadataOf(metadata) {
  demand(
    isRecord(metadata) && Object.values(metadata).every((value) => typeof value === "string"),
    "metadata must map keys to strings",
  );
  return { ...metadata };
}

/** @param {unknown} token */
function fencingToken(token) {
  demand(
    typeof token === "bigint" && token === BigInt.asUintN(64, token),
    `a fencing token must be a bigint, got ${inspect(token)}`,
  );
  return token;
}

/** @param {unknown} prefix */
function namePrefix(prefix) {
  demand(typeof prefix === "string", `a prefix must be a string, got ${inspect(prefix)}`);
  return prefix;
}

/** @param {unknown} name */
function lockName(name) {
  demand(typeof name === "string" && name !== "", "a lock name must be a non-empty string");
  return name;
}

/**
 * Rejects unknown options. If they were ignored, passing `timeout` instead of `wait` would wait
 * forever.
 * @param {object} options
 * @param {string[]} known
 */
function knownOptions(options, known) {
  if (!isRecord(options)) {
    throw new InvalidArgument(`options must be an object; valid keys are ${known.join(", ")}`);
  }
  for (const [key, value] of Object.entries(options)) {
    if (value === undefined) continue;
    if (!known.includes(key)) {
      throw new InvalidArgument(`unknown option ${key}; valid options are ${known.join(", ")}`);
    }
    demand(
      key !== "signal" || typeof value?.aborted === "boolean",
      "signal must be an AbortSignal",
    );
  }
}

/**
 * @param {boolean} condition
 * @param {string} rule
 * @returns {asserts condition}
 */
function demand(condition, rule) {
  if (!condition) throw new InvalidArgument(rule);
}

/**
 * @param {string} text
 * @param {boolean} isSecure
 * @returns {Endpoint}
 */
function endpoint(text, isSecure) {
  demand(!text.includes("@"), "endpoints must not contain credentials (@); use host:port");
  const [, scheme = "", name, v6, host, port] =
    /^(?:(https?):\/\/)?((?:\[(.+)\]|([\w.-]+)):(\d+))\/?$/i.exec(text) ?? [];
  const isPortValid = Number(port) >= 1 && Number(port) <= 65_535;
  const isValid = isPortValid && (!v6 || isIPv6(v6));
  demand(isValid, `endpoint "${text}" must be host:port or [IPv6 address]:port`);
  if (isSecure) {
    demand(
      scheme.toLowerCase() !== "http",
      `endpoint "${text}" uses http://, but TLS is configured; use https://`,
    );
  } else {
    demand(
      scheme.toLowerCase() !== "https",
      `endpoint "${text}" requires TLS; set the tls option or RAFTLOCK_TLS`,
    );
  }
  // The zone of an IPv6 address is case-sensitive.
  return { name, host: v6 ?? host.toLowerCase(), port: Number(port) };
}

/** @param {string} host */
function isThisMachine(host) {
  if (isIPv6(host)) {
    return new SocketAddress({ address: host.split("%")[0], family: "ipv6" }).address === "::1";
  }
  return host === "localhost" || (isIPv4(host) && host.startsWith("127."));
}

/** @param {unknown} value */
function isRecord(value) {
  return Object.prototype.toString.call(value) === "[object Object]";
}

/**
 * @param {string} name
 * @param {unknown} value
 * @param {number} least
 * @param {number} most
 */
function milliseconds(name, value, least, most) {
  if (typeof value === "number" && value >= least && value <= most) return Math.ceil(value);
  throw new InvalidArgument(
    `${name} must be a number of milliseconds from ${least} to ${most}, got ${inspect(value)}`,
  );
}

module.exports = {
  clientDefaults,
  clientSettings,
  demand,
  everyTerms,
  fencingToken,
  knownOptions,
  leaseTtl,
  lockName,
  lockTerms,
  metadataOf,
  namePrefix,
  onceTerms,
  retention,
};
