// Which servers there are, and which one is asked next. Each address of a name is a server.
import { lookup } from "node:dns/promises";
import { isIP } from "node:net";
import { now } from "./clock.js";
import { Credentials } from "./credentials.js";
import { Server } from "./server.js";

/** A cluster has at most nine voters, each with an IPv4 and an IPv6 address. */
const ADDRESSES_MAX = 18;
/** Names are looked up again after failures, but not more often than this. */
const LOOKUP_INTERVAL = 1000;

/** @typedef {{ endpoint: import("./options.js").Endpoint, servers: Server[], trouble: string, lookupDue: number }} Entry */

export class Endpoints {
  /** @type {Server[]} In the order of the endpoints, and each address once. */
  servers = [];
  /** @type {Server | undefined} The one that calls ask first. */
  current;
  /** @type {Entry[]} */
  #entries;
  #credentials;

  /** @param {import("./options.js").Settings} settings */
  constructor(settings) {
    this.#credentials = new Credentials(settings);
    this.#entries = settings.endpoints.map((endpoint) => ({ endpoint, servers: [], trouble: "no address yet", lookupDue: 0 }));
    for (const entry of this.#entries) if (isIP(entry.endpoint.host)) this.#found(entry, [entry.endpoint.host]);
  }

  /** Looks up the names, in the background. Until the answer comes, the known addresses are used. */
  refresh() {
    for (const entry of this.#entries) {
      if (now() < entry.lookupDue || isIP(entry.endpoint.host)) continue;
      entry.lookupDue = Infinity;
      lookup(entry.endpoint.host, { all: true })
        .then((found) => this.#found(entry, found.slice(0, ADDRESSES_MAX).map(({ address }) => address)))
        .catch((error) => (entry.trouble = error.message))
        .finally(() => (entry.lookupDue = now() + LOOKUP_INTERVAL));
    }
  }

  /** @param {Server} server */
  after(server) {
    return this.servers[(this.servers.indexOf(server) + 1) % this.servers.length];
  }

  /**
   * Goes on to the next server. Many calls that fail together do so once.
   * @param {Server} server
   */
  leave(server) {
    if (this.current === server) this.current = this.after(server);
    this.refresh();
  }

  /**
   * Whether all servers were asked, most name this cluster, and none names another.
   * @param {string} cluster
   */
  agreeOn(cluster) {
    const naming = this.servers.filter((server) => server.cluster === cluster);
    const others = this.servers.filter((server) => server.cluster !== cluster);
    if (others.some((server) => server.cluster || !server.trouble)) return false;
    // A server may listen only on the IPv4 or the IPv6 address of its name. The other one is no server that is down.
    const down = others.filter((silent) => {
      const twins = naming.filter(({ endpoint }) => endpoint === silent.endpoint);
      return twins.length === 0 || twins.some(({ isV6 }) => isV6 === silent.isV6);
    });
    return naming.length > down.length + this.#unresolved().length;
  }

  /** Why no server answered, one by one. */
  report() {
    const servers = this.servers.map(({ endpoint: { name }, authority, trouble }) => {
      return `${name === authority ? name : `${name} (${authority})`}: ${trouble || "no answer yet"}`;
    });
    return [...servers, ...this.#unresolved().map(({ endpoint, trouble }) => `${endpoint.name}: ${trouble}`)].join("; ");
  }

  #unresolved() {
    return this.#entries.filter(({ servers }) => servers.length === 0);
  }

  /**
   * Calls at an address that is gone go on. Its connections end when they are idle.
   * @param {Entry} entry
   * @param {string[]} addresses
   */
  #found(entry, addresses) {
    // Sorted, because DNS may change the order with each answer, and a round must reach all.
    const fresh = addresses.sort().map((address) => new Server(entry.endpoint, address, this.#credentials));
    entry.servers = fresh.map((server) => this.servers.find(({ authority }) => authority === server.authority) ?? server);
    this.servers = [...new Set(this.#entries.flatMap(({ servers }) => servers))];
    if (!this.current || !this.servers.includes(this.current)) this.current = this.servers[0];
  }
}
