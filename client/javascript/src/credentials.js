// The TLS settings and the auth token. Their files may be replaced while the client runs. No error
// quotes their content.
"use strict";
const { X509Certificate, createPrivateKey } = require("./builtins.js").crypto;
const { readFileSync } = require("./builtins.js").fs;
const { connect: connectTcp, isIP } = require("./builtins.js").net;
const { join, resolve } = require("./builtins.js").path;
const { connect: connectTls, createSecureContext } = require("./builtins.js").tls;
const { now } = require("./clock.js");
const { InvalidArgument } = require("./errors.js");
const { demand } = require("./options.js");

/** Files are read again when they are needed, but not more often than this. */
const READ_INTERVAL = 1000;
/**
 * Leaves room for the other headers. Servers discard a request with more than 16 KiB of headers,
 * without saying why.
 */
const TOKEN_BYTES_MAX = 15 * 1024;

class Credentials {
  #context;
  #token;
  #reporter;
  /** @type {Map<string, string>} The paths whose last reload failed, and a message for each. */
  #failures = new Map();

  /**
   * @param {import("./options.js").Settings} settings
   * @param {import("./events.js").Reporter} reporter
   */
  constructor({ tls, tlsPem, authToken, authTokenFile }, reporter) {
    this.#reporter = reporter;
    this.scheme = tls || tlsPem ? "https" : "http";
    if (tlsPem) {
      const context = contextFromMemory(tlsPem);
      this.#context = () => context;
    } else if (tls) {
      const folder = resolve(tls);
      const needed = new Set(["ca.crt"]);
      this.#context = this.#reloading(folder, () => contextFromFiles(folder, needed));
    }
    if (authTokenFile) {
      const file = resolve(authTokenFile);
      this.#token = this.#reloading(file, () =>
        about("auth token file", () => bearer(readToken(file))),
      );
    } else if (authToken) {
      const header = bearer(authToken);
      this.#token = () => header;
    }
  }

  /** The value of the `authorization` header, if an auth token is configured. */
  authorization() {
    return this.#token?.();
  }

  /**
   * Opens a socket to one address of an endpoint.
   * @param {import("./options.js").Endpoint} endpoint
   * @param {string} address
   */
  dial({ host, port }, address) {
    if (!this.#context) return connectTcp({ host: address, port });
    return connectTls({
      host: address,
      port,
      servername: isIP(host) ? undefined : host,
      secureContext: this.#context(),
      ALPNProtocols: ["h2"],
      rejectUnauthorized: true, // whatever NODE_TLS_REJECT_UNAUTHORIZED says
      checkServerIdentity: (_, { raw }) => wrongName(new X509Certificate(raw), host),
    });
  }

  /** Describes the files whose last reload failed. */
  reloadFailures() {
    return [...this.#failures.values()];
  }

  /**
   * Adds the failed reloads to an authentication error, which they may have caused.
   * @param {import("./wire.js").Failure} failure
   */
  explain(failure) {
    if (failure.code !== "unauthenticated") return failure;
    return { ...failure, message: [failure.message, ...this.reloadFailures()].join("; ") };
  }

  /**
   * Calls `read` now, and returns a getter that refreshes the value periodically and keeps the last
   * successful result.
   * @template T
   * @param {string} path Safe to show after the first read, which proves that it is not a misplaced
   *   auth token.
   * @param {() => T} read
   */
  #reloading(path, read) {
    let value = read();
    let readAt = now();
    let failuresInARow = 0;

    return () => {
      if (now() - readAt < READ_INTERVAL) return value;
      readAt = now();
      try {
        value = read();
        this.#failures.delete(path);
        failuresInARow = 0;
      } catch (error) {
        const failure = `cannot reload ${path}: ${Object(error).message}`;
        this.#failures.set(path, failure);

        // A single failure may be a half-written file. The warning is deferred, so that the logger
        // does not run in the middle of a request.
        failuresInARow++;
        if (failuresInARow === 2) {
          const warning = `${failure}; continuing with the previous credentials`;
          queueMicrotask(() => this.#reporter.warn(warning));
        }
      }
      return value;
    };
  }
}

/**
 * Returns an error unless the certificate's subject alternative names include `host`. Node's own
 * check also accepts the common name, which would let a client certificate with a server's name
 * impersonate that server.
 * @param {X509Certificate} certificate
 * @param {string} host
 */
function wrongName(certificate, host) {
  const fits = isIP(host)
    ? certificate.checkIP(host.split("%")[0])
    : certificate.checkHost(host.replace(/\.$/, ""), { subject: "never", partialWildcards: false });
  return fits
    ? undefined
    : new Error(
        `server certificate is valid for ${certificate.subjectAltName ?? "no hosts"}, not ${host}`,
      );
}

/**
 * @param {string} folder
 * @param {Set<string>} needed The files that must exist. An optional file is added once it has been
 *   used.
 */
function contextFromFiles(folder, needed) {
  const names = ["ca.crt", "tls.crt", "tls.key", "crl.pem"];
  const texts = names.map((name) =>
    about(join(folder, name), () => {
      try {
        return tidy(readFileSync(join(folder, name), "utf8"));
      } catch (error) {
        if (Object(error).code === "ENOENT" && !needed.has(name)) return undefined;
        throw error;
      }
    }),
  );
  const [ca, cert, key, lists] = texts;
  const context = about(`certificate directory ${folder}`, () => {
    // Node reads only the first revocation list in a PEM string, so the lists are passed
    // separately.
    const crl = lists
      ?.split(/^(?=-----BEGIN )/m)
      .filter((item) => item.startsWith("-----BEGIN X509 CRL"));
    demand(crl?.length !== 0, "crl.pem contains no PEM revocation list");
    return checkedContext({ ca, cert, key, crl }, names);
  });
  names.filter((_, index) => texts[index]).forEach((name) => needed.add(name));
  return context;
}

/** @param {import("../types.js").TlsPem} pem */
function contextFromMemory(pem) {
  const [ca, cert, key] = [pem.ca, pem.cert, pem.key].map((value) =>
    value === undefined ? value : tidy(Buffer.from(value).toString()),
  );
  return about("tlsPem", () => checkedContext({ ca, cert, key }, ["ca", "cert", "key"]));
}

/**
 * @param {{ ca?: string, cert?: string, key?: string, crl?: string[] }} pem Without `ca`, the
 *   context trusts Node's default roots.
 * @param {string[]} labels The names of the CA, the certificate and the key in error messages.
 */
function checkedContext({ ca, cert, key, crl }, [caLabel, certLabel, keyLabel]) {
  if (ca !== undefined) about(`${caLabel} is not a PEM certificate`, () => new X509Certificate(ca));
  demand(!cert === !key, `${cert ? keyLabel : certLabel} is missing`);
  if (cert && key) {
    demand(
      !key.includes("ENCRYPTED"),
      `${keyLabel} is encrypted; decrypt it with \`openssl pkey -in tls.key\``,
    );
    const own = about(`${certLabel} is not a PEM certificate`, () => new X509Certificate(cert));
    const secret = about(`${keyLabel} is not a PEM private key`, () => createPrivateKey(key));
    demand(own.checkPrivateKey(secret), `${keyLabel} does not match ${certLabel}`);
  }
  return createSecureContext({ ca, cert, key, crl, minVersion: "TLSv1.3" });
}

/**
 * Moves every block to the start of a line, unless it is commented out. OpenSSL would silently skip
 * a block that is indented, or that `cat` has put after the previous block's end marker or a byte
 * order mark. The result is never empty, because Node treats an empty string as an absent option.
 * @param {string} pem
 */
function tidy(pem) {
  const lines = pem.replaceAll(/-----END [^-\n]*-----/g, "$&\n").split("\n");
  return lines.map((line) => `${line.trim()}\n`).join("");
}

/**
 * @param {string} file Errors omit it unless it can be read, because it may be an auth token that
 *   was set there by mistake.
 */
function readToken(file) {
  let text;
  try {
    text = readFileSync(file, "utf8");
  } catch (error) {
    throw new Error(`cannot be read (${Object(error).code})`);
  }

  demand(text.trim() !== "", `${file} is empty`);
  return text;
}

/** @param {string} text */
function bearer(text) {
  const token = text.trim();
  demand(/^[!-~]+$/.test(token), "the auth token must be non-empty printable ASCII without spaces");
  demand(
    token.length <= TOKEN_BYTES_MAX,
    `the auth token is too long: ${token.length} bytes do not fit in a request header`,
  );
  return `Bearer ${token}`;
}

/**
 * Runs `step`, and rethrows any error as `InvalidArgument` with `what` as a prefix.
 * @template T
 * @param {string} what
 * @param {() => T} step
 */
function about(what, step) {
  try {
    return step();
  } catch (error) {
    throw new InvalidArgument(`${what}: ${Object(error).message}`);
  }
}

module.exports = { Credentials };
