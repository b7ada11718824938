// What the package exports. types.d.ts documents it.
//
// A call goes from client.js through acquire.js, lease.js or watch.js to cluster.js, which chooses a server.
// From there, server.js makes one attempt: in a Batch call (batcher.js) if it can, otherwise in a unary call.
export { Client } from "./client.js";
export * from "./errors.js";
