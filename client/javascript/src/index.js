// What the package exports. types.d.ts documents it.
//
// A call goes from client.js through acquire.js, lease.js or watch.js to cluster.js, which chooses a server.
export { Client } from "./client.js";
export * from "./errors.js";
