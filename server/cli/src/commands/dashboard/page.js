"use strict";
// Everything that comes from the cluster gets into the page as text (textContent), never as HTML.

const $ = id => document.getElementById(id);
/** Most rows under "All": with more the tab gets slow, and a prefix finds the others. */
const LISTED_MAX = 1000;
/** Most holds in the history of a lock, and most quotas: more would push the rest out of sight. */
const PAST_MAX = 12, QUOTAS_MAX = 6;

/** Characters that hide or turn text. They are shown by their number. */
const ODD = /(\p{Default_Ignorable_Code_Point}|[\u2028\u2029\ufff9-\ufffb])/gu;
const visible = (/** @type {string} */ text) => text.replace(ODD, odd => `[U+${odd.codePointAt(0).toString(16).toUpperCase().padStart(4, "0")}]`);

function el(tag, props = {}, ...children) {
  const [name, ...classes] = tag.split(".");
  const node = document.createElement(name || "div");
  if (classes.length) node.className = classes.join(" ");
  for (const [key, value] of Object.entries(props)) key in node ? node[key] = value : node.setAttribute(key, value);
  node.append(...children.flat(9).filter(Boolean).map(child => typeof child === "string" ? visible(child) : child));
  return node;
}

/** Changes a text only if it is another one, so that it stays selected. */
function say(/** @type {Node} */ node, /** @type {string} */ text) {
  if (!node.firstChild || !text) node.textContent = text;
  else if (node.firstChild.data !== text) node.firstChild.data = text;
}

function bar(/** @type {number} */ share) {
  const filled = el("i");
  filled.style.width = `${100 * share}%`;
  return el("div.lease", {}, filled);
}

/** A name as people can read it. */
function name(text, tag = "span") {
  const parts = text.split(ODD).map((part, n) => n % 2 ? el("span.odd", {}, part) : part);
  return el(tag + ".name", { dir: "auto", title: text.length > 40 ? text.slice(0, 512) : "" }, parts);
}

/** An https address can be opened: a runbook, for instance. Its text is where it leads. */
const linked = text => /^https:\/\/[\w.-]+(:\d+)?(\/[\w.~%\/?&=#+:@,-]*)?$/.test(text) ? el("a", { href: text, target: "_blank", rel: "noopener noreferrer" }, name(text)) : name(text);

function brief(ms) {
  const s = Math.max(0, Math.round(ms / 1000));
  for (const [unit, size, small, part] of [["d", 86400, "h", 3600], ["h", 3600, "m", 60], ["m", 60, "s", 1]]) {
    if (s >= size) {
      const rest = Math.floor(s % size / part);
      return `${Math.floor(s / size)}${unit}` + (rest && s < 10 * size ? ` ${rest}${small}` : "");
    }
  }
  return `${s}s`;
}
const count = number => Number(number).toLocaleString("en");
const many = (n, one, more) => n === 1 ? `1 ${one}` : `${count(n)} ${more}`;
const TIME = new Intl.DateTimeFormat("en-GB", { timeStyle: "medium" }), DAY = new Intl.DateTimeFormat("en-GB", { day: "numeric", month: "short" });
const clock = time => (DAY.format(time) === DAY.format() ? "" : `${DAY.format(time)} `) + TIME.format(time);
/** One word of a shell. Backslashes stand outside the quotes too, because fish reads them inside. */
const quoted = text => /^\w[\w@+:,./-]*$/.test(text) ? text : `'${text.replace(/['\\]/g, "'\\$&'")}'`;
const latest = lock => lock.holders?.reduce((last, holder) => +holder.remaining_ms > +last.remaining_ms ? holder : last, lock.holders[0]);

// ------------------------------------------------------------------------------------------------ calls

const KEY = "raftlock-key";
function takeKey() {
  const given = new URLSearchParams(location.hash.slice(1)).get("key");
  if (!given) return;
  localStorage.setItem(KEY, given);
  history.replaceState(null, "", "/");         // out of the address, the history and screenshots
}

async function call(what, body) {
  let answer;
  try {
    const headers = { "content-type": "application/json", authorization: `Bearer ${localStorage.getItem(KEY)}` };
    answer = await fetch(`api/${what}`, { method: "POST", headers, body: JSON.stringify(body), signal: AbortSignal.timeout(15_000) });
  } catch {
    throw { code: "ended", message: `“${state.command}” is not responding. Restart it and open the new URL.` };
  }
  const data = await answer.json().catch(() => ({}));
  if (answer.ok) return data;
  if (answer.status === 401) data.message = `Invalid access key. Open the latest URL printed by “${state.command}”.`;
  throw data;
}

// ---------------------------------------------------------------------------------------------- the view

const state = {
  command: "raftlock dashboard", view: null, seen: 0, error: null, deadlocks: { cycles: [] }, tokens: [],
  // The list: "waited", "all" or "lost".
  tab: "waited", listed: [], next: "", lost: null,
  // The open lock. `history` is what the servers remember, `ended` what this page saw end, `revoked` the token of a revoked hold.
  open: null, revoked: null, lock: null, history: null, ended: [], form: null,
};
const TABS = ["waited", "all", "lost"];
const typed = () => $("prefix").value;
const rowLinks = () => [...document.querySelectorAll("table:not([hidden]) td a")];

/** Makes `old` like `now`, and keeps each element that can stay: focus, hover, selected text and moving bars live on. */
function morph(old, now) {
  if (old.nodeName !== now.nodeName) return old.replaceWith(now);
  if (old.nodeType === Node.TEXT_NODE) { if (old.data !== now.data) old.data = now.data; return; }
  for (const name of now.getAttributeNames()) {
    const value = now.getAttribute(name);
    if (old.getAttribute(name) === value) continue;
    // The security policy refuses a style as an attribute.
    if (name === "style") old.style.cssText = value; else old.setAttribute(name, value);
  }
  for (const name of old.getAttributeNames()) if (!now.hasAttribute(name)) old.removeAttribute(name);
  old.onclick = now.onclick;
  const before = [...old.childNodes], after = [...now.childNodes];
  after.forEach((child, at) => before[at] ? morph(before[at], child) : old.append(child));
  before.slice(after.length).forEach(child => child.remove());
}

/** The same for a list whose items have keys. */
function sync(parent, items, key, make) {
  const old = new Map([...parent.children].map(child => [child.key, child]));
  const nodes = items.map(item => {
    const id = key(item), now = JSON.stringify(item), before = old.get(id);
    if (before?.made === now) return before;
    const node = make(item);
    if (before) morph(before, node);
    return Object.assign(before ?? node, { key: id, made: now });
  });
  const kept = new Set(nodes), focused = parent.contains(document.activeElement) && document.activeElement;
  for (const child of [...parent.children]) if (!kept.has(child)) child.remove();
  nodes.forEach((node, at) => { if (parent.children[at] !== node) parent.insertBefore(node, parent.children[at] ?? null); });
  if (focused && focused !== document.activeElement) focused.focus({ preventScroll: true });   // its row has moved
}

/** Who waits for whom, judged by the first holders and waiters of each lock: `links` between locks, and how many wait `behind` each. */
function connect(view) {
  const locks = new Map(view.locks.map(lock => [lock.name, lock])), waits = new Map(), behind = new Map();
  for (const lock of view.locks) {
    behind.set(lock.name, new Map());
    for (const waiter of lock.waiters) waits.set(waiter.owner, [...waits.get(waiter.owner) ?? [], lock.name]);
  }
  for (const lock of view.locks) {
    for (const { owner } of lock.holders) {
      for (const other of waits.get(owner) ?? []) {
        if (other !== lock.name && locks.get(other).holders.some(holder => holder.owner !== owner)) behind.get(other).set(lock.name, owner);
      }
    }
  }
  const reached = new Map(view.locks.map(lock => {
    const seen = new Set(), todo = [lock.name];
    while (todo.length) for (const next of behind.get(todo.pop()).keys()) if (!seen.has(next)) { seen.add(next); todo.push(next); }
    return [lock.name, seen];
  }));
  view.links = [...behind].flatMap(([waitsFor, all]) => [...all].map(([lock, owner]) => ({ lock, waitsFor, owner })));
  for (const lock of view.locks) {
    lock.behind = [...reached.get(lock.name)].reduce((sum, other) => sum + (other === lock.name ? 0 : locks.get(other).queue_length), 0);
  }
}

/** Fencing tokens rise by one with each grant, but can jump before a new leader serves. */
function grantsPerSecond(view) {
  const now = Date.now();
  const [newest] = view.servers.filter(server => server.ready).sort((a, b) => b.last_token - a.last_token);
  if (!newest) return null;

  const recent = state.tokens.filter(([time, , term]) => time > now - 12_000 && term === newest.term);
  state.tokens = [...recent, [now, +newest.last_token, newest.term]];
  const [[began, first], [ended, last]] = [state.tokens[0], state.tokens.at(-1)];
  return first && last >= first && ended > began ? 1000 * (last - first) / (ended - began) : null;
}

/** The CSS class for each severity of the headline. */
const TONES = { critical: "bad", warning: "warn", unknown: "plain", ok: "" };

function drawHead(view) {
  const known = view.servers.find(server => server.ready) ?? view.servers.find(server => server.node);
  const tone = TONES[view.health.severity], words = view.health.text;
  say($("cluster"), known?.cluster_name || "RaftLock");
  document.title = (tone === "bad" ? "✕ " : "") + $("cluster").textContent + " – RaftLock";
  $("health").className = tone;
  if ($("health").textContent !== words) $("health").replaceChildren(el("span.dot"), el("span.say", {}, words));
  const members = known?.members.map(member => {
    const own = view.servers.find(server => server.endpoint === member.address);
    const bad = { frozen: "is not responding", gone: "is down" }[own?.error] ?? (member.state === "alive" || own?.node ? "" : `is ${member.state}`);
    const leads = known.ready && member.id === known.leader_id && !bad;
    return { name: member.name, bad, leads, what: leads ? "(leader)" : member.role === "learner" ? "(learner)" : "" };
  }) ?? view.servers.filter(server => server.error !== "permission_denied").map(server => ({ name: server.endpoint, bad: "is not responding", what: "" }));
  members.sort((a, b) => a.name < b.name ? -1 : 1);
  sync($("servers"), members, member => member.name, member =>
    el("li" + (member.bad ? ".bad" : member.leads ? ".leads" : ""), {}, el("span.dot"), member.name, member.bad && ` ${member.bad}`, member.what && ` ${member.what}`));
  const most = field => Math.max(...view.servers.filter(server => server.node).map(server => +server[field]));
  const numbers = known ? [[most("locks"), most("locks") === 1 ? "lock" : "locks"], [most("waiters"), "waiting"]] : [];
  if (view.grantsPerSecond != null) numbers.push([view.grantsPerSecond < 10 ? view.grantsPerSecond.toFixed(1) : Math.round(view.grantsPerSecond), "grants/s"]);
  sync($("numbers"), numbers, pair => pair[1], ([value, unit]) => el("div", {}, el("dt", {}, unit), el("dd", {}, count(value))));
  $("show-all").lastChild.textContent = known ? count(most("locks")) : "";
  $("show-waited").lastChild.textContent = view.error ? "" : count(view.locks.length) + (view.more ? "+" : "");
}

/** Each renewal starts a full lease. A lease can be older than the hold, or cut short until the holder confirms its grant. */
const silence = ({ ttl_ms, remaining_ms, held_ms }) => Math.min(ttl_ms - remaining_ms, held_ms);
/** The clients renew after a third of the lease. */
const isLate = hold => hold.ttl_ms > 0 && silence(hold) > hold.ttl_ms / 2;
const trouble = lock => lock.revoked ? "revoked" : isLate(lock) && "renewal overdue";

/** Groups of locks that hold up each other, and holders that may be dead: rings first, then whatever holds up most. */
function knots(view) {
  const { cycles } = state.deadlocks;
  const byName = new Map([...cycles.flatMap(cycle => cycle.locks), ...view.locks].map(lock => [lock.name, lock])), done = new Set(), found = [];
  const behind = on => view.links.filter(link => link.waitsFor === on);
  const collect = (at, depth, rows, from) => {
    if (done.has(at) || !byName.has(at)) return;
    done.add(at);
    rows.push({ lock: byName.get(at), depth, from });
    for (const link of behind(at)) collect(link.lock, depth + 1, rows, at);
  };
  for (const { size, locks, revoke } of cycles) {
    const ring = [...new Set(locks.map(lock => lock.name))];
    if (ring.some(at => done.has(at))) continue;
    ring.forEach(at => done.add(at));
    const rows = ring.map(at => ({ lock: byName.get(at), depth: 0, ring: true }));
    for (const at of ring) for (const link of behind(at)) collect(link.lock, 1, rows, at);
    found.push({ ring: size, revoke, rows });
  }
  const roots = view.locks.filter(lock => (lock.behind || isLate(lock)) && !view.links.some(link => link.lock === lock.name));
  for (const root of roots.sort((a, b) => total(b) - total(a))) {
    const rows = [];
    collect(root.name, 0, rows);
    if (rows.length > 1 || rows.length && isLate(root)) found.push({ ring: 0, rows });
  }
  return found.slice(0, 3);
}
const total = lock => lock.queue_length + (lock.behind ?? 0);

/** No card moves under the pointer: new ones come last, and those before the pointer keep their place when they are over. */
function inPlace(/** @type {{key: string}[]} */ found) {
  const cards = [...$("knots").children], pointed = cards.findIndex(card => card.matches(":hover"));
  const kept = cards.map(({ key }, at) => found.find(knot => knot.key === key) ?? (at <= pointed && { key })).filter(Boolean);
  return [...new Set([...kept, ...found])];
}

function drawKnot({ ring, revoke, rows }) {
  if (!rows) return el("section.knot.soft", {}, "No longer current. See the list below.");
  const top = rows.slice(0, 8), first = top[0].lock, high = 44, x = depth => 5 + depth * 20;
  const svg = document.createElementNS("http://www.w3.org/2000/svg", "svg");
  svg.setAttribute("aria-hidden", "true");
  const draw = (shape, props) => {
    const node = document.createElementNS(svg.namespaceURI, shape);
    for (const [key, value] of Object.entries(props)) node.setAttribute(key, value);
    svg.append(node);
  };
  const y = at => at * high + 14, place = of => top.findIndex(row => row.lock.name === of);
  top.forEach((row, at) => {
    if (row.from) draw("path", { d: `M${x(row.depth - 1)} ${y(place(row.from)) + 4}V${y(at) - 6}q0 6 6 6H${x(row.depth) - 4}` });
  });
  if (ring) {
    const last = top.findLastIndex(row => row.ring);
    draw("path", { class: "ring", d: `M5 ${y(0) + 4}V${y(last) - 4}` });
    draw("path", { class: "ring", d: `M5 ${y(last) + 4}v6q0 5 -5 5h-1q-5 0 -5 -5V${y(0) - 10}q0 -5 5 -5h1q5 0 5 5v4m-3 -4l3 4l3 -4` });
  }
  top.forEach((row, at) => draw("circle", { cx: x(row.depth), cy: y(at), r: 4, class: row.ring ? "ring" : at ? "" : "root" }));
  const title = ring ? `Deadlock between ${ring} holders` : `${many(total(first), "waiter", "waiters")} blocked by one lock`;
  const toFree = revoke ?? { name: first.name }, omitted = Math.max(ring, rows.length) - top.length;
  return el("section.knot" + (ring ? ".ring" : ""), {}, el("h2", {}, title),
    el("div.map", {}, svg, el("ol", {}, top.map(({ lock, depth }) => {
      const item = el("li", {}, el("a", { href: to(lock.name) }, el("span.cut", {}, name(lock.name)),
        el("span", {}, `${count(lock.queue_length)} waiting`), el("span.cut.soft", {}, lock.trouble && el("b.loss", {}, `${lock.trouble}: `), lock.owner ? `held by ${lock.owner}` : "free")));
      item.style.paddingLeft = `${x(depth) + 17}px`;
      return item;
    }))),
    rows.length > top.length && el("p.soft", {}, `and ${count(omitted)} more locks`),
    el("footer", {}, el("span.soft", {}, ring && "No holder can proceed."),
      !state.view.read_only && el("button.danger.cut", {
        title: ring ? "Most recently acquired, so the least work is lost" : "", onclick: () => open(toFree.name, ring ? "deadlock" : "blocking other clients", toFree.token),
      }, "Revoke ", toFree.name, "…")));
}

const to = resource => `#lock=${encodeURIComponent(resource)}`;

/** A row of a table. It opens its lock. */
function row(/** @type {{name: string, chosen: boolean, trouble?: string, done?: boolean}} */ lock, ...cells) {
  return el(lock.chosen ? "tr.chosen" : "tr", { onclick: event => event.target.closest("a") || (location.hash = to(lock.name)) },
    el("td", {}, el("a", { href: to(lock.name) }, name(lock.name), lock.trouble && el("span.tag.red", {}, lock.trouble), lock.done && el("span.tag", {}, "done"))),
    cells.map(cell => el("td", {}, cell)));
}

function drawRow(lock) {
  const others = lock.holder_count > 1 ? ` and ${many(lock.holder_count - 1, "other", "others")}` : "";
  const behind = lock.behind > 0 && el("span.behind", { title: "Waiters blocked indirectly, through other locks" }, ` +${count(lock.behind)}`);
  return row(lock, lock.holder_count ? lock.owner + others : "free", "", [lock.queue_length && count(lock.queue_length), behind], "");
}

/** What the list does not show. */
function hints(/** @type {boolean} */ isEmpty) {
  const { view, tab, lost } = state, prefix = typed();
  const which = prefix ? ` with the prefix “${prefix}”. The filter matches lock names only, not holders or waiters.` : ".";
  if (view.message) return [view.message];
  if (tab === "lost") {
    if (!lost?.holds) return [lost?.message ?? "Loading…"];
    return [isEmpty && `No lost locks on record${which}`, lost.count > lost.holds.length && `Showing the latest ${lost.holds.length}.`,
      lost.only_since_ms && `History only goes back to ${clock(lost.only_since_ms)}.`, lost.more && "Filter by prefix to see older entries."];
  }
  if (view.error) return [isEmpty && "Cannot list locks without a leader."];
  if (tab === "all") return [isEmpty && `No held locks${which}`, state.listed.length > 100 && "Auto-refresh is paused for long lists.", state.next && "Filter by prefix to see others."];
  const chain = view.locks.find(lock => lock.behind);
  return [isEmpty && `No waiters on any lock${which} See “All” for other locks.`,
    chain && `“+${count(chain.behind)}” counts indirect waiters, blocked on locks that this lock's first waiters hold.`,
    state.deadlocks.message && `Could not search for deadlocks; try “raftlock why”. ${state.deadlocks.message}`,
    (state.deadlocks.incomplete || state.deadlocks.cycles.length > 3) && "There may be more deadlocks than shown; see “raftlock why”.",
    view.more && "Showing the locks with the most waiters. Filter by prefix to see others."];
}

/** What rows and cards show of a lock, but for its times. */
function shown(lock) {
  const { name, owner, holder_count, queue_length, behind, done, fencing_token } = lock;
  return { name, owner, holder_count, queue_length, behind, done, token: fencing_token, trouble: trouble(lock) };
}

function drawList() {
  const { view, tab, lost } = state, known = new Map(view.locks.map(lock => [lock.name, lock]));
  const locks = tab === "lost" ? [] : tab === "all" ? state.listed.map(lock => known.get(lock.name) ?? lock) : [...view.locks].sort((a, b) => total(b) - total(a));
  sync($("locks").tBodies[0], locks.map(lock => ({ ...shown(lock), chosen: state.open === lock.name })), lock => lock.name, drawRow);
  // Times change with each look. To make 300 rows anew for them would fill the tab with garbage.
  locks.forEach(({ longest_held_ms, waiting_ms }, at) => {
    const { cells } = $("locks").tBodies[0].rows[at];
    say(cells[2], longest_held_ms ? brief(longest_held_ms) : "");
    say(cells[4], waiting_ms ? brief(waiting_ms) : "");
  });
  const holds = tab === "lost" && lost?.holds || [];
  sync($("lost").tBodies[0], holds.map(hold => ({ ...hold, chosen: state.open === hold.name })), hold => `${hold.token} ${hold.name}`,
    hold => row(hold, hold.owner, brief(hold.held_ms), el("time", {}, clock(hold.to_ms)), hold.ending));
  $("locks").hidden = !locks.length;
  $("lost").hidden = !holds.length;
  say($("hint"), hints(!locks.length && !holds.length).filter(Boolean).join(" "));
  $("more").hidden = tab !== "all" || !state.next || state.listed.length >= LISTED_MAX;
  morph($("show-lost").lastChild, el(lost?.count ? "b.loss" : "b", {}, lost?.holds && count(lost.count) + (lost.more ? "+" : "")));
  for (const other of TABS) $(`show-${other}`).ariaPressed = other === tab;
}

function drawQuotas(/** @type {{team: string, used: string, percent: number}[]} */ near) {
  $("quotas").hidden = !near.length;
  morph($("quotas").lastChild, el("ul", {}, near.slice(0, QUOTAS_MAX).map(({ team, used, percent }) =>
    el(percent < 100 ? "li" : "li.loss", {}, el("b", {}, team), ` is using ${used}`, percent >= 100 && " (quota reached)")),
    near.length > QUOTAS_MAX && el("li", {}, `and ${near.length - QUOTAS_MAX} more: see “raftlock teams”`)));
}

function draw() {
  if (!state.view) return;
  drawHead(state.view);
  const found = knots(state.view).map(({ ring, revoke, rows }) => ({ key: rows[0].lock.name, ring, revoke, rows: rows.map(row => ({ ...row, lock: shown(row.lock) })) }));
  sync($("knots"), inPlace(found), knot => knot.key, drawKnot);
  drawList();
}

// ------------------------------------------------------------------------------------------- one lock

/** With a reason, also offers to revoke a hold: the one with `token`, or else the latest. */
function open(resource, reason = null, token = null) {
  Object.assign(state, { reason, token });
  if (location.hash === to(resource)) route(); else location.hash = to(resource);
}

function route() {
  takeKey();
  const resource = new URLSearchParams(location.hash.slice(1).replaceAll("+", "%2B")).get("lock");
  const before = state.open;
  state.open = resource; state.form = null;
  document.body.classList.toggle("open", resource != null);
  $("lock").hidden = resource == null;
  if (resource !== before) { state.lock = state.history = state.revoked = null; state.ended = []; $("lock").replaceChildren(); }
  draw();
  if (resource != null) look().then(() => {
    if (state.reason != null && state.lock) { const holder = state.token ? state.lock.holders.find(one => one.fencing_token === state.token) : latest(state.lock); if (holder) ask(holder, state.reason); state.reason = null; }
    else if (resource !== before && !state.form) $("lock").querySelector("h2")?.focus();
  });
  else if (before != null) rowLinks().find(link => link.hash === to(before))?.focus();
}

/** Notes the holds that have ended between two looks: servers without a history file forget those that were released. */
function remember(before, now) {
  // Of very many holders, only some are told.
  const ended = now.holders.length < now.holder_count ? [] : before?.holders.filter(old => !old.done && !now.holders.some(holder => holder.fencing_token === old.fencing_token)) ?? [];
  const holds = ended.map(({ owner, fencing_token, held_ms }) => ({ owner, token: fencing_token, held_ms, to_ms: Date.now() }));
  state.ended = [...holds, ...state.ended].slice(0, PAST_MAX);
  state.revoked = now.holders.find(holder => holder.revoked_by)?.fencing_token ?? state.revoked;
  if (!before) lookBack();
}

async function lookBack() {
  const resource = state.open, history = await call("history", { name: resource }).catch(({ message }) => ({ ...state.history, message }));
  if (state.open !== resource) return;
  state.history = history;
  drawLock();
}

function drawHistory() {
  const { holds = [], message, only_lost, has_gaps } = state.history;
  const all = [...holds, ...state.ended.filter(seen => !holds.some(hold => hold.token === seen.token))].sort((a, b) => b.to_ms - a.to_ms);
  return [el("h3", {}, "Previous holders"),
    el("ul.past", {}, all.slice(0, PAST_MAX).map(hold => el("li", {}, el("time.soft", {}, clock(hold.to_ms)),
      el("div", {}, name(hold.owner), ` for ${brief(hold.held_ms)}`, hold.ending && el(hold.is_lost ? "div.loss" : "div.soft", {}, hold.ending))))),
    el("small", {}, message ?? [!all.length && "No previous holders on record. ", has_gaps && "The history has gaps. ",
      only_lost ? "Without “serve --history”, servers record only lost and revoked locks." : all.length >= PAST_MAX && "Run “raftlock history” for more."])];
}

async function look() {
  const resource = state.open;
  try {
    const lock = await call("lock", { name: resource, token: state.token });
    if (state.open !== resource) return;
    remember(state.lock, lock);
    state.lock = lock; state.lockError = null;
  } catch (error) {
    if (state.open !== resource) return;
    state.lockError = error.message;
  }
  drawLock();
}

/** Dead or slow? To confirm a grant takes a moment, and is no renewal. */
function drawRenewal(/** @type {object} */ hold) {
  const ago = silence(hold), usual = hold.ttl_ms / 3, isRenewed = hold.held_ms - ago > 1000;
  if (!isRenewed && ago < usual) return el("p.soft", {}, `First renewal due in ${brief(Math.max(1000, usual - ago))}.`);
  return el(isLate(hold) ? "p.loss" : "p", {}, isRenewed ? `Last renewed ${brief(ago)} ago. ` : "Not renewed since it was acquired. ",
    isLate(hold) ? "The holder may have crashed." : el("span.soft", {}, `Expected every ${brief(Math.max(1000, usual))}.`));
}

const isFreed = (/** @type {object} */ lock) => state.revoked && !lock.holders.some(holder => holder.fencing_token === state.revoked);

/** Until this is dismissed, a holder has no button: a click that was meant for the last one would hit it. */
function drawFreed(/** @type {object} */ { holders: [next], holder_count }) {
  const who = holder_count > 1 ? `${count(holder_count)} other clients` : next && !next.done && next.owner;
  return el("p.note.freed", { role: "status" }, `Revoked. The lock ${who ? `is now held by ${who}` : "has no holder"}.`, el("button", { onclick: () => { state.revoked = null; drawLock(); } }, "OK"));
}

function drawHolder(holder, lock) {
  const left = holder.remaining_ms;
  const permits = holder.mode === "permits" ? `${holder.permits} of ${holder.capacity} permits` : holder.mode === "shared" ? "shared" : "";
  const facts = [["Fencing token", holder.fencing_token], permits && ["Mode", permits], ...Object.entries(holder.metadata ?? {}).sort(([a], [b]) => a < b ? -1 : 1)].filter(Boolean);
  const since = holder.done ? `${brief(holder.held_ms)} ago` : `for ${brief(holder.held_ms)}`;
  const says = holder.done ? `done mark expires in ${brief(left)}` : holder.revoked_by ? `lease expires within ${brief(left)}` : `lease expires in ${brief(left)} unless renewed`;
  return el("div.holder" + (holder.revoked_by ? ".ending" : ""), {},
    el("div", {}, el("strong", {}, name(holder.owner)), el("span.soft", {}, since)),
    bar(left / holder.ttl_ms), el("div", {}, el("span.soft", {}, says),
      state.view?.read_only === false && !isFreed(lock) && el("button.danger", { onclick: () => ask(holder, holder.revoked_reason) }, holder.done ? "Clear mark…" : holder.revoked_by ? "Revoke now…" : "Revoke…")),
    // A revoked lease runs out even if its holder lives.
    !holder.done && !holder.revoked_by && drawRenewal(holder),
    holder.revoked_by && el("p.note", {}, `Revoked by ${holder.revoked_by}`, holder.revoked_reason && `: ${holder.revoked_reason}`),
    lock.holders.length > 3 ? el("p.soft", {}, name(facts.slice(1).map(([key, value]) => key === "Mode" ? value : `${key}=${value}`).join(", "))) :
      el("dl.facts", {}, facts.map(([key, value]) => [el("dt", {}, key), el("dd", {}, linked(String(value)))])));
}

function drawLock() {
  const lock = state.lock, resource = state.open, panel = $("lock");
  const head = el("header", {}, el("h2", { tabIndex: -1 }, name(resource)), el("button", { onclick: close, title: "Esc" }, "Close"));
  if (!lock) return panel.replaceChildren(head, el("p.note", {}, state.lockError));
  const isRevoked = lock.holder_count === 1 && lock.holders[0].revoked_by;
  const words = isRevoked ? ["Revoked"] : lock.holder_count ? [lock.holders[0].done ? "Marked done" : lock.holder_count === 1 ? "Held" : `${count(lock.holder_count)} holders`] : ["Free"];
  words.push(lock.queue_length ? `${count(lock.queue_length)} waiting (longest ${brief(lock.waiters[0].waiting_ms)})` : "no waiters");
  const behind = state.view?.locks.find(other => other.name === resource)?.behind;
  if (behind) words.push(`blocking ${count(behind)} more indirectly`);
  const ring = state.deadlocks.cycles.flatMap(({ size, locks }) => locks.map((lock, at) => ({ lock: lock.name, owner: lock.blocker, waitsFor: locks[(at + 1) % size]?.name })))
    .find(link => link.lock === resource && link.waitsFor);
  const next = ring ? [ring] : state.view?.links.filter(link => link.lock === resource) ?? [];
  const parts = [head, el("p.soft", {}, words.join(", ")),
    isRevoked && el("p", {}, "Waiting for the holder to release the lock, or for the lease to expire."), isFreed(lock) && drawFreed(lock),
    state.lockError && el("p.note", {}, state.lockError),
    ...next.slice(0, 3).map(link => el("p.note" + (ring ? "" : ".mild"), {}, `${link.owner} is waiting for `, el("a", { href: to(link.waitsFor) }, name(link.waitsFor)), ring && " (deadlock)")),
    lock.holders.length > 0 && el("h3", {}, lock.holders[0].done ? "Marked done by" : "Held by"),
    ...lock.holders.slice(0, 50).map(holder => drawHolder(holder, lock)),
    lock.holder_count > 50 && el("p.soft", {}, `and ${count(lock.holder_count - 50)} others`)];
  const rest = [];
  if (lock.waiters.length) {
    rest.push(el("h3", {}, "Waiters, in queue order"), el("ol.queue", {}, lock.waiters.slice(0, 10).map(waiter =>
      el("li", {}, el("span.soft", {}, String(waiter.place)), el("span.cut", {}, name(waiter.owner)), el("span.soft", {}, brief(waiter.waiting_ms))))),
      lock.queue_length > 10 && el("p.soft", {}, `and ${count(lock.queue_length - 10)} more`));
  }
  if (state.history) rest.push(drawHistory());
  if (panel.children.length !== 3) panel.replaceChildren(el("div"), el("div"), el("div"));
  const [top, middle, bottom] = panel.children;
  morph(top, el("div", {}, parts));
  state.form?.tell();
  if (middle.firstChild !== state.form) middle.replaceChildren(...state.form ? [state.form] : []);
  morph(bottom, el("div", {}, rest));
}

/** Asks for a reason, and says beforehand what happens. */
function ask(holder, reason) {
  const resource = state.open, token = holder.fencing_token;
  const why = el("input", { id: "why", value: reason, maxLength: 200, placeholder: "e.g. stuck since 3:10", autocomplete: "off" });
  const now = el("input", { type: "checkbox", checked: !!holder.revoked_by }), what = el("p"), shell = el("code"), failed = el("p.note", { hidden: true, role: "alert" });
  const sure = el("button.sure"), where = state.view.servers.some(server => server.cluster_name) ? ` in cluster “${$("cluster").textContent}”` : "";
  // A terminal would act on control characters that were pasted here.
  const typed = () => why.value.replace(/\p{Cc}/gu, " ");
  const copy = el("button", { type: "button", title: "Copy the equivalent shell command" }, "Copy");
  copy.onclick = () => navigator.clipboard.writeText(shell.textContent).then(() => say(copy, "Copied"), () => getSelection().selectAllChildren(shell));
  const tell = () => {
    const next = state.lock.holder_count === 1 && state.lock.waiters[0]?.owner, current = state.lock.holders.find(other => other.fencing_token === token);
    if (current) holder = current;
    say(sure, (holder.done ? "Clear mark" : now.checked ? "Revoke now" : "Revoke") + where);
    sure.disabled = !current || state.asking;
    say(what, visible(!current ? "This holder no longer holds the lock. There is nothing to revoke." : holder.done ? "Clears the done mark immediately. The next client to acquire the lock runs the job again."
      : now.checked ? `Frees the lock immediately. If ${holder.owner} is still running, two clients may act as the holder. This can corrupt data unless your database checks fencing tokens.`
      : `${holder.owner} will be asked to release the lock, and a command under raftlock run, once or elect will be terminated. The hold ends in ${brief(holder.remaining_ms)} at the latest.` + (next ? ` ${next} is next in the queue.` : "")));
    const { endpoints } = state.view;
    const flags = ` --token ${token}` + (typed() && ` --reason=${quoted(typed())}`) + (now.checked ? " --now" : "") + (endpoints ? ` --endpoints ${quoted(endpoints)}` : "");
    say(shell, `raftlock revoke${resource.startsWith("-") ? `${flags} -- ${quoted(resource)}` : ` ${quoted(resource)}${flags}`}`);
  };
  const form = el("form", { id: "ask", oninput: () => { say(copy, "Copy"); tell(); } }, what,
    el("label", { htmlFor: "why" }, "Reason (sent to the holder and logged)", why),
    !holder.done && el("label.check", {}, now, "The holder is permanently gone: do not wait for the lease to expire"),
    el("div.row", {}, sure, el("button", { type: "button", onclick: () => { state.form = null; drawLock(); } }, "Cancel")), failed, el("div.row", {}, shell, copy));
  form.onsubmit = async event => {
    event.preventDefault();
    sure.disabled = state.asking = true;
    try {
      const answer = await call("revoke", { name: resource, token, reason: typed(), at_once: now.checked });
      if (!answer.success) throw { message: `${answer.message}. Nothing was changed.` };
      if (state.open === resource) state.revoked = token;
      if (state.form !== form) return;
      state.form = null;
      await look();
    } catch (error) {
      failed.textContent = error.code === "permission_denied" ? `Revoking this lock requires the “force” permission. Ask someone who has it to run the command below, or restart the dashboard with --auth-token-file.` : error.message;
      failed.hidden = false;
    } finally { state.asking = false; tell(); }
  };
  tell();
  state.form = Object.assign(form, { tell });
  drawLock();
  why.focus();
}

function close() { history.pushState(null, "", location.pathname); route(); }

// -------------------------------------------------------------------------------------- looking again

async function list(more) {
  const prefix = typed(), before = state.listed.length;
  const page = await call("list", { prefix, page_token: more ? state.next : "" });
  if (prefix !== typed() || before !== state.listed.length) return;
  state.listed = more ? [...state.listed, ...page.locks] : page.locks;
  state.next = page.next_page_token;
}

async function lookForLost() {
  const prefix = typed(), lost = await call("lost", { prefix }).catch(error => error);
  if (prefix !== typed()) return;
  state.lost = { ...lost, at: performance.now() };
  draw();
}

/** The search reads every waiter, so it pauses for longer the longer it takes. */
async function lookForDeadlocks() {
  // The servers note each refusal in their audit log.
  if (state.view.error) return;
  const prefix = typed(), began = performance.now();
  const found = await call("deadlocks", { prefix }).catch(({ message }) => ({ cycles: [], message }));
  if (prefix !== typed()) return;
  state.deadlocks = found;
  draw();
  await new Promise(next => setTimeout(next, 3 * (performance.now() - began)));
}

/** What changes slowly. It has calls of its own, so that the overview never waits for it. */
async function lookAround() {
  const { view, lost } = state;
  // The servers note each refusal in their audit log.
  if (view.servers.some(server => server.node)) drawQuotas(await call("quotas", {}).catch(() => []));
  const rests = lost?.message && performance.now() - lost.at < 60_000;
  if (!view.message && !rests) await lookForLost();
}

async function show(/** @type {string} */ tab) {
  if (!state.view) return;
  state.tab = tab;
  if (tab === "all") await list(false).catch(error => { state.view.message = error.message; });
  draw();
  if (tab === "lost") await lookForLost();
}

async function refresh() {
  try {
    const prefix = typed(), view = await call("overview", { prefix });
    connect(view);
    view.grantsPerSecond = grantsPerSecond(view);
    if (prefix !== typed()) return;
    // Without a leader nobody can say how the locks are. What was there before stays, and says its age.
    const { locks, links, more } = state.view ?? view, isFirst = !state.view;
    if (view.error === "unavailable") Object.assign(view, { locks, links, more, message: undefined });
    else state.seen = Date.now();
    state.view = view;
    if (isFirst) { every(5000, lookAround); every(2000, lookForDeadlocks); }
    if (state.tab === "all" && !view.error && state.listed.length <= 100) await list(false);
    // An election takes a moment: the line above tells it, and the page does not jump.
    state.misses = view.error === "unavailable" ? (state.misses ?? 0) + 1 : 0;
    state.error = state.misses > 1 ? "The cluster is unavailable and cannot grant locks." + (state.seen ? ` Showing locks as of ${clock(state.seen)}.` : "") : null;
  } catch (error) { state.error = error.message + (state.seen ? ` Showing data as of ${clock(state.seen)}.` : ""); }
  $("stale").hidden = !state.error;
  say($("stale"), state.error ?? "");
  document.body.classList.toggle("old", !!state.error);
  draw();
}

/** One look after the other, and none while nobody sees the page. */
async function every(ms, what) {
  for (;;) {
    if (!document.hidden) await what().catch(console.error);
    await new Promise(next => setTimeout(next, ms));
  }
}

addEventListener("hashchange", route);
let typing;
$("prefix").oninput = () => {
  Object.assign($("typed"), { href: to(typed()), hidden: !typed() });
  say($("typed"), `Open the lock “${typed()}”`);
  clearTimeout(typing);
  typing = setTimeout(() => {
    Object.assign(state, { next: "", listed: [], lost: null, deadlocks: { cycles: [] } });
    refresh();
    if (state.tab === "lost") lookForLost();
  }, 200);
};
for (const tab of TABS) $(`show-${tab}`).onclick = () => show(tab);
$("more").onclick = async () => { await list(true); draw(); };
addEventListener("keydown", event => {
  if (event.ctrlKey || event.metaKey || event.altKey) return;
  if (event.key === "Escape") {
    if (state.form) { state.form = null; drawLock(); } else if (state.open != null) close(); else { $("prefix").blur(); }
    return;
  }
  if (event.target === $("prefix") && ["Enter", "ArrowDown"].includes(event.key)) { event.preventDefault(); (rowLinks()[0] ?? $("typed")).focus(); }
  if (event.target.matches("input")) return;
  const links = rowLinks(), step = { j: 1, ArrowDown: 1, k: -1, ArrowUp: -1 }[event.key];
  if (event.key === "/") { if (state.open != null && innerWidth <= 900) close(); $("prefix").focus(); }
  else if (step && links.length) links[Math.max(0, Math.min(links.length - 1, links.indexOf(document.activeElement) + step))].focus();
  else if (event.key === "r" && state.lock?.holders.length === 1 && !state.form && state.view?.read_only === false && !state.lock.holders[0].revoked_by) ask(state.lock.holders[0], "");
  else return;
  event.preventDefault();
});
route();
every(2000, refresh);
every(1000, async () => { if (state.open != null) await look(); });
every(2500, async () => { if (state.lock) await lookBack(); });
