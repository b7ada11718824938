// What the package exports. types.d.ts documents it.
//
// A call goes from client.js through acquire.js, lease.js, queries.js or watch.js to cluster.js,
// which chooses a server. From there, server.js makes one attempt: in a Batch call (batcher.js) if
// it can, otherwise in a unary call.
//
// The package is CommonJS, so that `require` and `import` load one copy of it on every supported
// Node. `import` finds the names of the exports by scanning the source, so `module.exports` must
// stay an object literal.
"use strict";
const { Client } = require("./client.js");

module.exports = { Client, ...require("./errors.js") };
