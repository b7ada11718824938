// Imports Node's built-in modules for `builtins.js`, before the CommonJS code runs.

import childProcess from "node:child_process";
import crypto from "node:crypto";
import diagnosticsChannel from "node:diagnostics_channel";
import dns from "node:dns/promises";
import fs from "node:fs";
import http2 from "node:http2";
import net from "node:net";
import os from "node:os";
import path from "node:path";
import perfHooks from "node:perf_hooks";
import readline from "node:readline";
import tls from "node:tls";
import util from "node:util";
import { imported } from "./imported.js";

Object.assign(imported, {
  childProcess,
  crypto,
  diagnosticsChannel,
  dns,
  fs,
  http2,
  net,
  os,
  path,
  perfHooks,
  readline,
  tls,
  util,
});
