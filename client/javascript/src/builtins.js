// Node's built-in modules. Load them only here: an application that is bundled as an ES module has
// no `require` for them.
"use strict";

const { imported } = require("./imported.js");

module.exports = {
  childProcess: imported.childProcess ?? require("node:child_process"),
  crypto: imported.crypto ?? require("node:crypto"),
  diagnosticsChannel: imported.diagnosticsChannel ?? require("node:diagnostics_channel"),
  dns: imported.dns ?? require("node:dns/promises"),
  fs: imported.fs ?? require("node:fs"),
  http2: imported.http2 ?? require("node:http2"),
  net: imported.net ?? require("node:net"),
  os: imported.os ?? require("node:os"),
  path: imported.path ?? require("node:path"),
  perfHooks: imported.perfHooks ?? require("node:perf_hooks"),
  readline: imported.readline ?? require("node:readline"),
  tls: imported.tls ?? require("node:tls"),
  util: imported.util ?? require("node:util"),
};
