"use strict";
// Fetches the console's JSON and renders it. All text is inserted as text nodes, and is never parsed as HTML.

const $ = id => document.getElementById(id);
const SVG = "http://www.w3.org/2000/svg";

function el(name, attributes, ...children) {
  const node = ["svg", "path", "line"].includes(name) ? document.createElementNS(SVG, name) : document.createElement(name);
  for (const [key, value] of Object.entries(attributes || {})) {
    if (typeof value === "function") node[`on${key}`] = value;
    else if (value !== null && value !== undefined) node.setAttribute(key, value);
  }
  node.append(...children.flat(Infinity).filter(each => each !== null && each !== undefined));
  return node;
}

// -- formatting -------------------------------------------------------------------------------------------------------

const formatNumber = value => value.toLocaleString("en");
const pluralize = (count, one, many) => `${formatNumber(count)} ${count === 1 ? one : many}`;
const formatTime = ms => new Date(ms).toLocaleTimeString("en-GB", { hour: "2-digit", minute: "2-digit" });
const withFullStop = text => (text && !/[.!?]$/.test(text) ? `${text}.` : text);
const sentence = text => withFullStop(text.replace(/^(the|there|it|invalid|you)\b/, capitalize));  // never a member's id
const quoteForShell = text => (/^[\w./:@%+=,-]+$/.test(text) ? text : `'${text.replaceAll("'", "'\\''")}'`);
const capitalize = text => (text === "etcd" ? text : text.charAt(0).toUpperCase() + text.slice(1));

function formatDuration(ms) {
  const seconds = ms / 1000;
  if (seconds < 10) return `${seconds.toFixed(1)} s`;
  if (seconds < 120) return `${Math.round(seconds)} s`;
  if (seconds < 7200) return `${Math.round(seconds / 60)} min`;
  if (seconds < 172800) return `${Math.round(seconds / 3600)} h`;
  return `${Math.round(seconds / 86400)} days`;
}

function formatBytes(size) {
  const units = ["bytes", "KiB", "MiB", "GiB", "TiB"];
  let at = 0;
  while (size >= 1024 && at < units.length - 1) { size /= 1024; at += 1; }
  return `${at && size < 10 ? size.toFixed(1) : Math.round(size)} ${units[at]}`;
}

// Text of users, which may be long, and may break anywhere.
const userText = (text, tag = "span") => el(tag, { class: "name" }, text);

// `ids` identify the rows, so that a row keeps its nodes when other rows come and go.
function renderTable(heads, rows, className, ids = []) {
  return el("table", { class: className },
    el("thead", {}, el("tr", {}, heads.map(head => el("th", { scope: "col" }, head)))),
    el("tbody", {}, rows.map((cells, row) => el("tr", { "data-id": ids[row] },
      cells.map((cell, at) => el("td", { "data-name": heads[at], class: { Key: "key", "": "act" }[heads[at]] }, cell ?? []))))));
}

// Gives `parent` these children, but keeps each existing node that has the same name and `data-id`. A refresh therefore
// preserves the focus, selected text, scroll positions, and a click that is in progress.
function setChildren(parent, children) {
  const identity = node => `${node.nodeName} ${node.dataset?.id}`;
  const unused = [...parent.childNodes];
  const nodes = [...el("div", {}, children).childNodes].map(wanted => {
    const at = unused.findIndex(each => identity(each) === identity(wanted));
    return at < 0 ? wanted : updateNode(unused.splice(at, 1)[0], wanted);
  });
  unused.forEach(each => each.remove());
  nodes.forEach((node, at) => { if (parent.childNodes[at] !== node) parent.insertBefore(node, parent.childNodes[at] ?? null); });
}

function updateNode(node, wanted) {
  if (node.nodeType === Node.TEXT_NODE) {
    if (node.data !== wanted.data) node.data = wanted.data;
    return node;
  }
  for (const name of node.getAttributeNames()) if (!wanted.hasAttribute(name)) node.removeAttribute(name);
  for (const { name, value } of wanted.attributes) if (node.getAttribute(name) !== value) node.setAttribute(name, value);
  node.onclick = wanted.onclick;
  setChildren(node, [...wanted.childNodes]);
  return node;
}

function show(id, render) {
  try {
    setChildren($(id), render());
  } catch (error) {  // the other sections are still updated
    setChildren($(id), el("p", { class: "bad-text" }, "This section cannot be shown: see the error at the top of the page."));
    showScriptError(error);
  }
}

function showScriptError(error) {
  console.error(error);
  $("script-error").replaceChildren(el("div", { class: "notice" },
    el("p", {}, el("b", {}, "The console has a bug, so this page may be incomplete: "), el("code", {}, String(error))),
    el("p", {}, "The cluster is not affected. Use ", el("code", {}, "copycat status"), " meanwhile, and please report this error.")));
}

window.addEventListener("error", event => showScriptError(event.error ?? event.message));
window.addEventListener("unhandledrejection", event => showScriptError(event.reason));

// -- requests ---------------------------------------------------------------------------------------------------------

const FETCH_TIMEOUT_SECONDS = 8;

// A request that failed, with a message for the user. Any other error is a bug in this script.
class RequestError extends Error {}

// JavaScript rounds integers above 2^53, such as a large counter. Keep them as text, and a token as plain digits, which a release sends back.
function keepLargeInteger(name, value, parsed) {
  if (Number.isSafeInteger(value) || !/^-?\d+$/.test(parsed?.source)) return value;
  return name === "token" ? parsed.source : formatNumber(BigInt(parsed.source));
}

async function request(url, seconds, options = {}) {
  let response, text;
  try {
    response = await fetch(url, { ...options, signal: AbortSignal.timeout(seconds * 1000) });
    text = await response.text();
  } catch (error) {  // the browser's own messages are too technical
    throw new RequestError(`The console's server ${error.name === "TimeoutError" ? `has not responded for ${seconds} s` : "cannot be reached"}`);
  }
  if (!response.ok) throw Object.assign(new RequestError(text.trim() || `HTTP status ${response.status}`), { status: response.status });
  try {
    return JSON.parse(text, keepLargeInteger);
  } catch {
    throw new RequestError("The response is not JSON, but perhaps the login page of a proxy: reload the page");
  }
}

const fetchJson = (name, parameters = {}) => request(`${name}?${new URLSearchParams(parameters)}`, FETCH_TIMEOUT_SECONDS);

// -- panels -----------------------------------------------------------------------------------------------------------

const panels = [];
const LATE_SECONDS = 5;  // a response that is so much overdue makes the previous one old

// One JSON endpoint, which is fetched again and again. If that fails, the panel keeps its data, and shows how old it is.
class Panel {
  found = null;  // the latest response
  foundFor = "";  // its parameters
  error = null;  // of the latest request
  loadedAt = 0;
  requestNumber = 0;

  // `render` shows a response, and `renderError` a message in its place.
  constructor(name, seconds, { parameters = () => ({}), render, renderError = () => {} }) {
    Object.assign(this, { name, seconds, parameters, render, renderError });
    panels.push(this);
  }

  get fitsSelection() {
    return this.foundFor === JSON.stringify(this.parameters());
  }

  get isLate() {
    return this.found !== null && (this.error !== null || Date.now() - this.loadedAt > (this.seconds + LATE_SECONDS) * 1000);
  }

  get isOld() {
    return this.isLate || Boolean(this.found?.stale);
  }

  refreshIn(ms = 0) {
    this.requestNumber += 1;  // discards a response that is on its way
    clearTimeout(this.timer);
    this.timer = setTimeout(() => this.refresh(), ms);
  }

  async refresh() {
    const number = ++this.requestNumber;
    try {
      const parameters = this.parameters();
      // The title of a hidden tab still shows the cluster's state.
      if (parameters === null || (document.hidden && this !== clusterPanel)) return;
      const outcome = await fetchJson(`${this.name}.json`, parameters).then(found => ({ found, foundFor: JSON.stringify(parameters), error: null, loadedAt: Date.now() }), error => ({ error }));
      if (number !== this.requestNumber) return;
      Object.assign(this, outcome);
      if (this.error && this !== clusterPanel && (this.error.status < 500 || !this.fitsSelection)) this.found = null;
      this.draw();
    } finally {
      if (number === this.requestNumber) this.refreshIn(this.seconds * 1000);
    }
  }

  draw() {
    if (this.found === null && this.error) this.renderError(el("p", { class: "soft" }, sentence(this.error.message)));
    else if (this.found !== null && this.fitsSelection) this.render(this.found, this.isOld);
    showAges();
  }

  describeAge() {
    const stale = this.found?.stale;
    if (!this.isLate) return stale ? `Old data, ${stale}.` : "";
    const why = this.error && !clusterPanel.error ? ` ${sentence(this.error.message)}` : "";  // else the headline says why
    return `Old data, loaded ${formatDuration(Date.now() - this.loadedAt)} ago.${why}${stale ? ` It was ${stale}.` : ""}`;
  }
}

const refreshAll = () => panels.forEach(panel => panel.refreshIn());

// Fills the notes that stand above the panels' data. The stylesheet dims whatever follows a note.
function showAges() {
  for (const note of document.querySelectorAll("[data-age]")) setChildren(note, panels.find(each => each.name === note.dataset.age).describeAge() || []);
  const cluster = clusterPanel.found;
  if (cluster === null) return;
  const when = panels.some(each => each.isOld) ? "old data" : new Date(cluster.time_ms).toLocaleTimeString("en-GB");
  setChildren($("seen"), `${cluster.seen_from ? `seen from ${cluster.seen_from}, ` : ""}${when}`);
}

const ageNote = name => el("p", { class: "age", "data-age": name, "data-id": "age" });

// -- paging -----------------------------------------------------------------------------------------------------------

// The position in one list. A page has 25 rows, or fewer if they are large, so each page records its cursor and the
// number of its first row.
class Paging {
  constructor(name, onTurn) {
    Object.assign(this, { name, onTurn });
    this.reset();
  }

  reset() {
    this.pages = [{ after: "", first: 1 }];
  }

  get after() {
    return this.pages.at(-1).after;
  }

  // Goes back if the rows of this page have disappeared, and returns whether it did.
  leaveIfEmpty(rows) {
    if (rows.length || this.pages.length === 1) return false;
    this.pages = this.pages.slice(0, -1);
    this.onTurn();
    return true;
  }

  // `next` is the cursor of the following page, or null. Without an exact total, the pager shows a lower bound.
  render(count, next, total, isTotalExact = true) {
    const { pages } = this, { first } = pages.at(-1), last = first + count - 1;
    const all = isTotalExact ? formatNumber(total) : next === null ? formatNumber(last) : `at least ${formatNumber(Math.max(total, last))}`;
    const button = (label, to) => el("button", { "data-id": label.toLowerCase(), disabled: to ? null : "", click: () => { this.pages = to; this.onTurn(); } }, label);
    const hasPages = pages.length > 1 || next !== null;
    return el("div", { class: "pager", "data-id": `${this.name} pager` },
      hasPages ? [button("Back", pages.length > 1 && pages.slice(0, -1)), button("Next", next !== null && [...pages, { after: next, first: last + 1 }])] : null,
      el("span", { class: "soft" }, hasPages || last < total ? `${formatNumber(first)} to ${formatNumber(last)} of ${all}` : `${all} in all`));
  }

  // Renders one page of rows that the browser already has, with its pager.
  renderPageOf(rows, renderRows, { size = 25, total = rows.length } = {}) {
    this.pages = this.pages.filter(page => page.first <= Math.max(rows.length, 1));
    const start = this.pages.at(-1).first - 1, some = rows.slice(start, start + size), isLast = start + size >= rows.length;
    return some.length ? [renderRows(some), this.render(some.length, isLast ? null : "", total), isLast && rows.length < total ? renderListingLimit() : null] : [];
  }
}

const renderListingLimit = () => el("p", { class: "soft" }, "The members list only the beginning of such a long list.");

// -- actions ----------------------------------------------------------------------------------------------------------

const ACTION_TIMEOUT_SECONDS = 70;  // longer than the server waits for a snapshot
let allowedActions = [];  // the names of the actions that this user may perform
const endingSessions = new Set();  // sessions that were ended, but have not expired yet
let openAction = null;  // the action that the dialog asks about

function actionButton(label, action) {
  if (!allowedActions.includes(action.request.action)) return null;
  const { action: name, of, grant = [] } = action.request;
  return el("button", { "data-id": [name, of, ...grant].join(" "), "aria-label": `${label}: ${action.about}`, click: () => confirmAction({ ...action }) }, label);
}

// For a dangerous action, Cancel is the highlighted button, so that a hurried user does not confirm by accident.
function confirmAction(action) {
  openAction = action;
  const { title, text = "", warning = "", confirmLabel } = action;
  for (const [id, label] of [["ask-title", title], ["ask-text", text], ["ask-warning", warning], ["ask-error", ""], ["ask-yes", confirmLabel]]) $(id).textContent = label;
  $("ask-yes").className = warning ? "danger" : "go";
  $("ask-no").className = warning ? "go" : "";
  $("ask-no").textContent = "Cancel";
  $("ask-yes").onclick = () => performAction(action);
  $("ask").showModal();
  prepareAction(action);
}

const isAsking = action => openAction === action && $("ask").open;

// Enables the confirmation once the dialog has looked up what the action would affect.
async function prepareAction(action) {
  $("ask-yes").disabled = Boolean(action.lookUp);
  if (!action.lookUp) return;
  try {
    const { text, expected } = await action.lookUp();
    if (!isAsking(action)) return;
    action.request = { ...action.request, ...expected };
    $("ask-text").textContent = text;
    $("ask-yes").disabled = false;
  } catch (error) {
    if (!(error instanceof RequestError)) throw error;
    if (!isAsking(action)) return;
    $("ask-text").textContent = "";
    $("ask-error").textContent ||= sentence(error.message);
  }
}

async function performAction(action) {
  $("ask-yes").disabled = true;
  $("ask-no").textContent = "Close";  // the action can no longer be cancelled
  $("ask-error").textContent = "";
  $("outcome").replaceChildren();  // an earlier success could be taken for this action's
  try {
    await request("act", ACTION_TIMEOUT_SECONDS, { method: "POST", headers: { "content-type": "application/json" }, body: JSON.stringify(action.request) });
    if (action.request.action === "end session") endingSessions.add(action.request.of);
    if (isAsking(action)) $("ask").close();
    showOutcome(action.done);
  } catch (error) {
    const isAnswer = error.status && ![502, 504].includes(error.status);  // those come from a proxy
    const why = sentence(error.message) + (isAnswer ? "" : " It is unknown whether the action was performed: check that before you retry.");
    if (isAsking(action)) {
      $("ask-error").textContent = why;
      prepareAction(action);
    } else showOutcome(`${action.title} ${why}`, "bad-text");
  }
  refreshAll();
}

function showOutcome(text, className) {
  setChildren($("outcome"), [el("span", { class: className }, text), el("button", { click: () => $("outcome").replaceChildren() }, "Dismiss")]);
}

// `holds` repeats a path for each key, permit or item. One grant at the path `released` is left out.
function describeHolds(holds, released) {
  const counts = new Map();
  for (const path of holds) counts.set(path, (counts.get(path) ?? 0) + 1);
  return [...counts].flatMap(([path, count]) => {
    if (path === released) return count > 1 ? `${formatNumber(count - 1)} more of ${path}` : [];
    return count > 1 ? `${formatNumber(count)} of ${path}` : path;
  });
}

// `grant` is the path and the token to release, or undefined to end the session as such.
function endSessionButton(id, name, grant) {
  if (endingSessions.has(id)) return el("span", { class: "soft" }, "Ending…");
  const who = name || `session ${id}`;
  const [, program, process, host] = /^(.*)\[(\d+)\]@(.+)$/.exec(name) || [];  // the format of default client names
  return actionButton(grant ? "Release…" : "End…", {
    request: { action: "end session", of: id, grant },
    about: who,
    title: grant ? `Release ${grant[0]}, token ${grant[1]}, from ${who}?` : `End the session of ${who}?`,
    text: "Looking up what its session holds…",
    lookUp: async () => {
      const { holds, are_holds_complete, timeout_ms, stale } = await fetchJson("session.json", { id });
      const others = describeHolds(holds, grant?.[0]);
      const rest = grant ? " else" : "";
      const held = others.length ? `It ${grant ? "also " : ""}holds ${others.join(", ")}${are_holds_complete ? "" : ", and perhaps more"}.`
        : are_holds_complete ? `It holds no${grant ? " other" : ""} lock, leadership or item.` : `There is too much to search for what${rest} it holds.`;
      return {
        expected: { holds },
        text: `This ends the client's session: it stops its work, and loses everything that it holds. ${held} `
          + (stale ? `This is old data, ${stale}.` : `The next in line follows within about ${formatDuration(timeout_ms)}.`),
      };
    },
    warning: "If you are not sure, end its process first"
      + (host ? `: it is process ${process} (${program}) on ${host}. ` : ". ")
      + "Threads, blocking code and programs that it has started cannot be cancelled from here: they may keep working next to the following holder.",
    confirmLabel: "End session",
    done: `The session of ${who} is ended. What it holds passes on once the session has timed out.`,
  });
}

async function loadAllowedActions() {
  allowedActions = await fetchJson("actions.json").catch(() => {
    setTimeout(loadAllowedActions, 5000);
    return [];
  });
  panels.forEach(panel => panel.draw());
}

// -- the cluster ------------------------------------------------------------------------------------------------------

const STATUS_ICONS = {
  good: "M4 12.5l5 5L20 6.5",
  warn: "M12 3l9.5 17h-19zM12 10v4.5M12 17v.5",
  bad: "M12 3a9 9 0 1 0 .01 0zM12 7.5v5.5M12 16v.5",
};

function renderHeadline({ problems, leader, others, hidden }) {
  const [worst, ...rest] = problems;
  const level = !worst ? (hidden ? "" : "good") : worst.stops_writes ? "bad" : "warn";
  $("state").className = `state ${level}`;
  if (!worst && hidden) return [el("div", {}, el("strong", {}, `${leader} leads`), el("p", {}, "Only users who may administer the cluster can see the state of its members."))];
  const since = worst?.since_ms ? ` Since ${formatTime(worst.since_ms)}.` : "";
  return [
    el("svg", { viewBox: "0 0 24 24", "aria-hidden": "true" },
      el("path", { d: STATUS_ICONS[level], fill: "none", stroke: "currentColor", "stroke-width": 2.2, "stroke-linecap": "round", "stroke-linejoin": "round" })),
    worst
      ? el("div", {}, el("strong", {}, worst.title), el("p", {}, `${withFullStop(worst.text)}${since}`), worst.todo && el("p", {}, worst.todo),
        worst.runbook && el("p", {}, runbookLink(worst.runbook, "What to do, step by step")),
        rest.length ? el("ul", {}, rest.map(each => el("li", {}, el("b", {}, each.title), ` ${withFullStop(each.text)} ${each.todo} `, each.runbook && runbookLink(each.runbook, "Step by step")))) : null)
      : el("div", {}, el("strong", {}, "All members are healthy"), el("p", {}, `${leader} leads${others ? `, and ${pluralize(others, "other member follows", "other members follow")}` : ""}.`))];
}

const waitPaging = new Paging("waits", () => waitsPanel.draw());

// Lists long-held locks, which can block a program even though the cluster is healthy.
function renderWaits({ waits }, isOld) {
  if (!waits.length) return [];
  const who = each => each.name || `session ${each.session}`;
  const since = each => (each.age_ms === null ? "since before this member started" : `for ${formatDuration(each.age_ms)}`);
  const holder = each => `${who(each)} ${isOld ? "had" : "has"} held it ${since(each)}`;
  const held = each => (each.holding === 1 ? holder(each) : `${formatNumber(each.holding)} hold it, ${who(each)} ${since(each)}`);
  const link = each => el("a", { href: `?${new URLSearchParams({ open: each.path })}#resources`, "data-id": `wait ${each.path}`, click: event => {
    event.preventDefault();
    openResource(each.path);
    selection.wantsScroll = true;
  } }, each.path);
  const line = each => el("p", { "data-id": each.path }, link(each), "key" in each
    ? [", key ", el("code", {}, each.key), `: ${holder(each)}, and another client waits.`]
    : `: ${held(each)}, and ${pluralize(each.waiting, "waits", "wait")}.`);
  const size = 5;
  return el("div", { class: "notice" }, ageNote("waits"),
    waits.length > size ? waitPaging.renderPageOf(waits, some => some.map(line), { size }) : waits.map(line),
    el("p", {}, runbookLink("nothing-is-wrong-and-a-program-waits", "What to do if that is too long")));
}

const waitsPanel = new Panel("waits", 10, {
  render: (found, isOld) => show("waits", () => renderWaits(found, isOld)),
  renderError: () => setChildren($("waits"), []),
});

function renderIncident(each) {
  return el("li", { class: each.is_bad ? "bad" : null, "data-id": `${each.time_ms} ${each.title}` }, el("time", { datetime: new Date(each.time_ms).toISOString() }, formatTime(each.time_ms)),
    el("div", {}, el("b", {}, each.title), each.text ? el("div", { class: "soft" }, each.text) : null));
}

// -- charts of the last hour ------------------------------------------------------------------------------------------

const HOUR = 3600000, WIDTH = 640, HEIGHT = 84;

// Returns the problems to mark as vertical lines on the charts. Of several in quick succession, only the first is kept.
function incidentMarkers({ incidents, time_ms }) {
  const bad = incidents.filter(each => each.is_bad && each.time_ms > time_ms - HOUR).reverse();
  return bad.filter((each, at) => !at || each.time_ms - bad[at - 1].time_ms > HOUR / 30);
}

function roundUpAxisMaximum(value) {
  const power = 10 ** Math.floor(Math.log10(Math.max(value, 0.1)));
  return [1, 2, 3, 4, 5, 6, 8, 10].find(step => step * power >= value) * power;
}

function renderChart(unit, format, samples, end, found, hasLeader) {
  const points = samples.filter(each => each[1] !== null);
  const top = roundUpAxisMaximum(Math.max(...points.map(each => each[1]), 1));
  const x = time => WIDTH * (1 - (end - time) / HOUR), y = value => HEIGHT * (1 - value / top);
  let line = "", area = "", before = null;
  for (const [time, value] of points) {
    const joined = before !== null && time - before <= 40000;  // missing samples leave a gap in the line
    if (!joined && before !== null) area += `L${x(before).toFixed(1)} ${HEIGHT}Z`;
    line += `${joined ? "L" : "M"}${x(time).toFixed(1)} ${y(value).toFixed(1)}`;
    area += `${joined ? "L" : `M${x(time).toFixed(1)} ${HEIGHT}L`}${x(time).toFixed(1)} ${y(value).toFixed(1)}`;
    before = time;
  }
  if (before !== null) area += `L${x(before).toFixed(1)} ${HEIGHT}Z`;
  const last = hasLeader && points.length && end - before <= 40000 ? format(points[points.length - 1][1]) : "–";
  const across = { "vector-effect": "non-scaling-stroke" };
  const svg = el("svg", { class: "chart", viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", role: "img", "aria-label": `${last} ${unit}; at most ${format(top)} in the last hour` },
    [0, 0.5, 1].map(part => el("line", { class: "grid", x1: 0, x2: WIDTH, y1: y(top * part), y2: y(top * part), ...across })),
    el("path", { class: "area", d: area }), el("path", { class: "line", d: line, ...across }),
    found.map(each => el("line", { class: "fault", x1: x(each.time_ms), x2: x(each.time_ms), y1: 0, y2: HEIGHT, ...across })));
  return el("figure", {}, el("figcaption", {}, el("b", {}, last), ` ${unit}`),
    el("div", { class: "plot" }, svg, el("div", { class: "scale" }, [top, top / 2, 0].map(tick => el("span", {}, format(tick))))));
}

function renderCharts({ history, hidden, leader, time_ms, marks: found }) {
  if (hidden) return el("p", { class: "soft" }, "You may not see this.");
  if (!history.length) return el("p", { class: "soft" }, "The first measurements appear ten seconds after a member starts.");
  const end = Math.max(history.at(-1)[0], time_ms - 20000);  // a member that is cut off records no samples
  const formatTick = value => formatNumber(value < 10 ? Math.round(value * 10) / 10 : Math.round(value));
  return [
    renderChart("writes per second", formatTick, history.map(([time, writes]) => [time, writes]), end, found, leader),
    renderChart("ms until a write is safe, 99th percentile", formatTick, history.map(([time, , safe]) => [time, safe]), end, found, leader),
    el("div", { class: "axis soft" }, [HOUR, HOUR / 2, 0].map(ago => el("span", {}, formatTime(end - ago))))];
}

function roleLabel(member, cluster) {
  if (member.role === "leader") return `Leader, term ${cluster.term}`;
  if (member.role === "passive") return "Passive (no vote)";
  return capitalize(member.role);
}

// The optional columns of the member table: heading, JSON field and formatter.
const MEMBER_COLUMNS = [
  ["Log", "lag", (lag, _, member) => (lag >= 100 ? `${formatNumber(lag)} behind` : member.has_leader ? "Up to date" : "Unknown")],
  ["Flush, p99", "flush_ms", ms => (ms < 0.1 ? "< 0.1 ms" : `${ms.toFixed(1)} ms`)],
  ["Free disk", "free_bytes", formatBytes],
  ["Memory", "memory_bytes", formatBytes],
  ["Snapshot", "snapshot_ms", (ms, now) => `${formatDuration(Math.max(0, now - ms))} ago`],
  ["Clients", "clients", formatNumber],
];

function renderMembers(cluster) {
  const hasField = (member, name) => member[name] !== null && member[name] !== undefined;
  const columns = MEMBER_COLUMNS.filter(([, name]) => cluster.members.some(member => hasField(member, name)));
  return renderTable(["Member", "Role", ...columns.map(([title]) => title), ""], cluster.members.map(member => {
    const lost = ["unreachable", "halted"].includes(member.role);
    return [
      [el("span", { class: lost ? "mark lost" : "mark" }), userText(member.id, "b"), el("span", { class: "soft" }, ` ${member.address}`)],
      el("span", { class: lost ? "bad-text" : null, title: member.why }, roleLabel(member, cluster)),
      ...columns.map(([, name, format]) => (hasField(member, name) ? format(member[name], cluster.time_ms, member) : null)),
      [member.role === "follower" ? actionButton("Let it lead", {
        request: { action: "hand over", of: member.id }, about: member.id, title: `Let ${member.id} lead?`,
        text: "Writes pause for less than a second.", confirmLabel: "Let it lead", done: `${member.id} has become the leader.`,
      }) : null,
      member.id === cluster.seen_from ? actionButton("Snapshot", {
        request: { action: "snapshot", of: member.id }, about: member.id, title: `Take a snapshot on ${member.id}?`,
        text: "The member keeps serving meanwhile, and can compact its log afterwards.", confirmLabel: "Take snapshot", done: `${member.id} has taken a snapshot.`,
      }) : null]];
  }), "stack", cluster.members.map(member => member.id));
}

function renderQuotas(found) {
  const units = [...new Set(found.flatMap(each => Object.keys(each.shares)))];
  return renderTable(["Team", ...units.map(capitalize), "Refused"], found.map(each => [
    userText(capitalize(each.team), "b"),
    ...units.map(unit => {
      if (!each.shares[unit]) return null;
      const [used, limit] = each.shares[unit];
      return el("span", { class: used >= limit ? "bad-text" : null }, `${formatNumber(used)} of ${formatNumber(limit)}`);
    }),
    each.refusals ? formatNumber(each.refusals) : null]), "stack", found.map(each => each.team));
}

let addresses = "";  // the members' addresses, in the format of --members

const [incidentPaging, memberPaging, quotaPaging] = ["incidents", "members", "quotas"].map(name => new Paging(name, () => clusterPanel.draw()));

function showHeadline(cluster) {
  document.title = `${cluster.problems[0]?.title ?? cluster.cluster} · Copycat`;
  show("state", () => renderHeadline(cluster));
}

// The page may be served by a member, by `copycat console`, or by a program that is only a client of the cluster.
function showUnreachable() {
  const member = clusterPanel.found?.seen_from;
  showHeadline({ problems: [{
    title: `${member ? `Member ${member}` : "The console's server"} does not answer`,
    text: sentence(clusterPanel.error.message),
    todo: member ? "Check whether this member is running, and open another member's console."
      : "The cluster may be healthy: ask copycat status. If you start copycat console again, open the new address that it prints.",
    runbook: member ? "a-member-does-not-answer" : "",
    stops_writes: true,
  }] });
}

function showCluster(cluster) {
  addresses = cluster.members.every(each => each.address) ? cluster.members.map(each => `${each.id}=${each.address}`).join(",") : "";
  setChildren($("cluster"), cluster.cluster);
  if (clusterPanel.error) showUnreachable();
  else showHeadline({ ...cluster, others: cluster.members.length - 1 });
  show("incident-list", () => (cluster.hidden ? el("p", { class: "soft" }, "You may not see this.")
    : incidentPaging.renderPageOf(cluster.incidents, some => el("ol", { id: "incidents" }, some.map(renderIncident)))));
  show("charts", () => renderCharts({ ...cluster, marks: incidentMarkers(cluster) }));
  show("member-list", () => memberPaging.renderPageOf(cluster.members, members => renderMembers({ ...cluster, members })));
  $("quotas").hidden = !cluster.quotas.length;
  show("quota-list", () => quotaPaging.renderPageOf(cluster.quotas, renderQuotas));
}

const clusterPanel = new Panel("cluster", 2, { render: showCluster, renderError: showUnreachable });

// -- periodic jobs ----------------------------------------------------------------------------------------------------

const isJobInTrouble = job => job.state === "failing" || job.state === "overdue";

const jobPaging = new Paging("jobs", () => jobsPanel.refreshIn());

function renderJobs({ jobs, more, total, time_ms }) {
  const when = time => {
    const ago = time_ms - Date.parse(time);
    return time && el("time", { datetime: time, title: new Date(time).toString() }, ago < 0 ? `in ${formatDuration(-ago)}` : `${formatDuration(ago)} ago`);
  };
  const withDetail = (main, detail, className = "soft") => el("div", {}, main, el("div", { class: className }, detail));
  const run = each => withDetail(each.running ? ["Started ", when(each.started_at)] : "Waits to be repeated",
    ["Due ", when(each.scheduled_at), `, attempt ${each.attempts}${each.crashes ? `, ${each.crashes} crashed` : ""}`]);
  const rows = jobs.map(job => [
    withDetail(userText(job.path, "b"), capitalize(job.state), isJobInTrouble(job) ? "bad-text" : "soft"),
    job.schedule, job.worker && userText(job.worker), job.current_run && run(job.current_run), when(job.last_success),
    job.last_error && withDetail(el("code", {}, job.last_error), when(job.last_error_at)),
    job.overdue_seconds >= 1 ? `${formatDuration(job.overdue_seconds * 1000)} overdue` : when(job.next_run)]);
  return [renderTable(["Job", "Schedule", "Worker", "Current run", "Last success", "Last error", "Next run"], rows, "stack", jobs.map(job => job.path)),
    jobPaging.render(jobs.length, more ? jobs.at(-1).path : null, total)];
}

function renderJobNotice(count) {
  if (!count) return [];
  return el("div", { class: "notice" }, ageNote("jobs"), el("p", {}, el("a", { href: "#jobs" }, pluralize(count, "job is", "jobs are"), " failing or overdue"), ". ",
    runbookLink("a-job-is-overdue-or-failing", "What to do")));
}

const jobsPanel = new Panel("jobs", 5, {
  parameters: () => ({ after: jobPaging.after }),
  render: found => {
    if (jobPaging.leaveIfEmpty(found.jobs)) return;
    $("jobs").hidden = $("jobs-link").hidden = !found.total;
    show("job-notice", () => renderJobNotice(found.in_trouble));
    show("job-list", () => renderJobs(found));
  },
  renderError: message => {
    setChildren($("job-notice"), []);
    setChildren($("job-list"), message);
  },
});

// -- resources --------------------------------------------------------------------------------------------------------

const selection = { path: new URLSearchParams(location.search).get("open"), wantsScroll: false };
const resourcePaging = new Paging("resources", () => resourcesPanel.refreshIn());
const [keyPaging, takenPaging, nextPaging, deadPaging] = ["keys", "taken", "next", "dead"].map(name => new Paging(name, () => resourcePanel.refreshIn()));
const [holderPaging, linePaging] = ["holders", "line"].map(name => new Paging(name, () => resourcePanel.draw()));
const queuePagings = [takenPaging, nextPaging, deadPaging];  // in the order of their cursors in a request

function resourceSummary(resource) {
  const summary = resource.brief;
  if (summary === null) return "";
  switch (resource.type) {
    case "map": case "cache": return pluralize(summary, "entry", "entries");
    case "set": return pluralize(summary, "member", "members");
    case "counter": return formatNumber(summary);
    case "topic": return pluralize(summary, "listens", "listen");
    case "queue": return pluralize(summary[0], "item waits", "items wait") + (summary[1] ? `, ${formatNumber(summary[1])} set aside` : "");
  }
  if (!Array.isArray(summary)) return "";  // a type that this script does not know
  const [holding, waiting] = summary;
  const held = resource.type === "election" ? (holding ? "Led" : "No leader")
    : resource.type === "lock" ? (holding ? "Held" : "Free") : holding ? pluralize(holding, "holds", "hold") : "Free";
  return waiting ? `${held}, ${pluralize(waiting, "waits", "wait")}` : held;
}

// Old data proves nothing about the present, so what it lacks is not said to be absent.
const renderAbsence = (isOld, text) => el("p", { class: "soft" }, isOld ? "The old data has nothing to show here." : text);

function renderResourceList(found, isOld) {
  if (!found.resources.length) return renderAbsence(isOld, found.hidden ? "There are none that you may see." : $("path").value ? "No path has that prefix." : "There are no resources yet.");
  return found.resources.map(each => el("button", {
    "data-id": each.path, "aria-current": String(each.path === selection.path), click: () => openResource(each.path),
  }, el("span", {}, each.path), el("span", { class: "soft" }, capitalize(each.type) + (each.durable === false ? ", not durable" : "")), el("small", {}, resourceSummary(each))));
}

const resourcesPanel = new Panel("resources", 5, {
  parameters: () => ({ prefix: $("path").value, after: resourcePaging.after }),
  render: (found, isOld) => {
    const { resources, more, total, is_total_exact } = found;
    if (resourcePaging.leaveIfEmpty(resources)) return;
    if (selection.path === null && resources.length) {
      selection.path = resources[0].path;
      resourcePanel.refreshIn();
    }
    show("resource-list", () => renderResourceList(found, isOld));
    show("resource-pager", () => (resources.length ? resourcePaging.render(resources.length, more ? resources.at(-1).path : null, total, is_total_exact) : []));
  },
  renderError: message => {
    setChildren($("resource-list"), message);
    setChildren($("resource-pager"), []);
  },
});

function openResource(path) {
  if (path !== selection.path) {
    selection.path = path;
    $("key").value = "";
    $("key").hidden = true;
    [keyPaging, ...queuePagings, holderPaging, linePaging].forEach(each => each.reset());
  }
  history.replaceState(null, "", `?${new URLSearchParams({ open: path })}${location.hash}`);
  for (const button of $("resource-list").querySelectorAll("button")) button.setAttribute("aria-current", button.dataset.id === path);
  resourcePanel.refreshIn();
}

function renderValue(found) {
  return found.text === null ? el("span", { class: "soft name" }, `${formatBytes(found.size)}, too large to show`) : el("code", { class: "value" }, found.text);
}

// Names the command that prints the whole of the values that the page has cut or left out.
function renderCutNote(values, command) {
  return values.some(each => each.is_cut || each.text === null) ? el("p", { class: "soft cut" }, "Long values are cut. To read them whole: ", el("code", {}, command)) : null;
}

const clientName = claim => claim.name || `Session ${claim.session}`;
const releaseButton = (found, claim) => (claim.token ? endSessionButton(claim.session, claim.name, [found.path, claim.token]) : null);

function renderHoldersAndWaiters(found, isOld) {
  const isElection = found.type === "election";
  const verb = isOld ? (isElection ? "led" : "held it") : isElection ? "leads" : "holds it";
  const age = claim => (claim.age_ms === null ? "longer than this member has run" : formatDuration(claim.age_ms));
  const keyHeading = found.holders.some(each => "key" in each) ? ["Key"] : [];  // for a lock table
  const cells = claim => [...keyHeading.map(() => el("code", {}, claim.key)), userText(clientName(claim)), age(claim)];
  // A token has no separators, so that it can be pasted into `copycat release`.
  const renderHolders = some => renderTable([...keyHeading, "Holder", "For", "Token", ""],
    some.map(each => [...cells(each), String(each.token), releaseButton(found, each)]), "stack", some.map(each => each.token));
  const one = found.holders.length === 1 && !keyHeading.length ? found.holders[0] : null;
  return [
    one ? el("div", { class: "head" },
      el("div", {}, el("p", {}, el("b", {}, `${clientName(one)} ${verb}`), `, ${one.age_ms === null ? "" : "for "}${age(one)}`),
        el("p", { class: "soft" }, `${one.name ? `session ${one.session} · ` : ""}token ${one.token}`)), releaseButton(found, one))
      : holderPaging.renderPageOf(found.holders, renderHolders, { total: found.holding }),
    found.holders.length ? null : el("p", {}, isElection ? `There ${isOld ? "was" : "is"} no leader.` : `It ${isOld ? "was" : "is"} free.`),
    found.line.length ? el("div", { "data-id": "line" }, el("h4", {}, `In line: ${formatNumber(found.waiting)}`),
      linePaging.renderPageOf(found.line, some => renderTable([...keyHeading, "Client", "Waits for"], some.map(cells), "stack"), { total: found.waiting })) : null];
}

function renderQueue(found) {
  const age = each => (each.age_ms === null ? null : formatDuration(each.age_ms));
  const tried = each => (each.attempts ? pluralize(each.attempts, "time", "times") : null);
  const list = (paging, title, total, heads, cells, advice) => {
    const some = found[paging.name], next = found.cursors[paging.name];
    return some.length ? el("div", { "data-id": `${paging.name} items` }, el("h4", {}, `${title}: ${formatNumber(total)}`), advice,
      renderTable(["Id", "Item", ...heads], some.map(each => [String(each.id), renderValue(each), ...cells(each)]), "stack items", some.map(each => each.id)),
      some.length < total ? paging.render(some.length, next, total) : null,
      next === null && paging !== deadPaging && paging.pages.at(-1).first + some.length <= total ? renderListingLimit() : null) : null;
  };
  const idle = found.waiting ? `, and ${pluralize(found.waiting, "worker waits", "workers wait")} for one` : "";
  const aside = found.set_aside ? ` ${pluralize(found.set_aside, "item is", "items are")} set aside.` : "";
  return [
    el("p", {}, `${pluralize(found.items, "item waits", "items wait")}${idle}.${aside}`),
    list(takenPaging, "Taken", found.holding, ["By", "For", "Tried", ""], each => [userText(clientName(each)), age(each), tried(each), releaseButton(found, each)]),
    list(nextPaging, "Waiting", found.items, ["Waits for", "Due", "Tried"], each => [age(each), each.delay_ms ? `In ${formatDuration(each.delay_ms)}` : "Now", tried(each)]),
    list(deadPaging, "Set aside", found.set_aside, ["Tried", "Last error"], each => [tried(each), el("code", { class: "value" }, each.why)],
      el("p", { class: "about" }, "They have failed too often. ", runbookLink("items-are-set-aside", "How to revive or discard them"))),
    renderCutNote([...found.taken, ...found.next, ...found.dead], `copycat queue ${quoteForShell(found.path)} --json --limit 1000`)];
}

// Renders a page of a map, a set or etcd's keys.
function renderKeys(found, isOld) {
  const rows = found.entries ?? found.members, isSearch = $("key").value !== "";
  if (!rows.length) {
    const others = found.type === "etcd" ? "" : ` Enter one that is not text in full, as JSON: 7, {"$tuple": ["eu", 7]}, {"$uuid": "…"}.`;
    return renderAbsence(isOld, isSearch ? `No ${found.entries ? "key" : "member"} matches.${others}` : "It is empty.");
  }
  return [
    found.entries ? renderTable(["Key", "Value"], rows.map(each => [el("code", {}, each.key), renderValue(each)]), null, rows.map(each => each.key))
      : renderTable(["Member"], rows.map(each => [el("code", {}, each)]), null, rows),
    keyPaging.render(rows.length, found.after, isSearch ? 0 : found.size, !isSearch),
    renderCutNote(found.entries ?? [], found.type === "etcd" ? "etcdctl get KEY" : `copycat get ${quoteForShell(found.path)} KEY`)];
}

function renderResourceContent(found, isOld) {
  if ("after" in found) return renderKeys(found, isOld);
  if ("value" in found) return found.value === null ? renderAbsence(isOld, "No value is set.") : [renderValue(found.value), renderCutNote([found.value], `copycat get ${quoteForShell(found.path)}`)];
  if ("number" in found) return el("p", { class: "big" }, formatNumber(found.number));
  if ("listeners" in found) return el("p", {}, `${pluralize(found.listeners, "listener", "listeners")}. Published messages are not stored.`);
  if ("used_bytes" in found) return el("p", {}, `${pluralize(found.size, "entry uses", "entries use")} ${formatBytes(found.used_bytes)} of ${formatBytes(found.limit_bytes)}. ${pluralize(found.dropped, "entry was", "entries were")} evicted to make room.`);
  if ("items" in found) return renderQueue(found);
  if ("holders" in found) return renderHoldersAndWaiters(found, isOld);
  return el("p", { class: "soft" }, "This is a custom state machine. ", el("code", {}, "copycat inspect"), " shows its state.");
}

function showResource(title, render) {
  setChildren($("resource-title"), title);
  show("content", () => el("div", { "data-id": `content of ${selection.path}` }, render()));
  // Only now is the height of the content known.
  if (selection.wantsScroll) $("resource").scrollIntoView();
  selection.wantsScroll = false;
}

const resourcePanel = new Panel("resource", 3, {
  parameters: () => selection.path && {
    path: selection.path,
    prefix: $("key").value,
    after: queuePagings.some(each => each.after) ? queuePagings.map(each => each.after).join(",") : keyPaging.after,
  },
  render: (found, isOld) => {
    const rows = found.entries ?? found.members;
    if (rows ? keyPaging.leaveIfEmpty(rows) : "cursors" in found && queuePagings.some(each => each.leaveIfEmpty(found[each.name]))) return;
    $("key").hidden = !("after" in found);
    showResource([found.path, el("span", { class: "soft" }, ` ${capitalize(found.type)}`)], () => renderResourceContent(found, isOld));
  },
  renderError: message => showResource(selection.path, () => message),
});

// -- sessions ---------------------------------------------------------------------------------------------------------

const sessionPaging = new Paging("sessions", () => sessionsPanel.refreshIn());
const HOLDS_SHOWN_MAX = 10;  // the dialog that ends a session names all

function renderSessions({ sessions, more, total, is_total_exact, are_holds_complete }, isOld) {
  if (!sessions.length) return renderAbsence(isOld, $("name").value ? "No client name matches." : "No client has a session.");
  const lastContact = each => (each.silent_ms === undefined || isOld ? null : each.silent_ms < 1000 ? "Just now" : `${formatDuration(each.silent_ms)} ago`);
  const holds = paths => paths && userText(paths.slice(0, HOLDS_SHOWN_MAX).join(", ") + (paths.length > HOLDS_SHOWN_MAX ? `, and ${formatNumber(paths.length - HOLDS_SHOWN_MAX)} more` : ""));
  const rows = sessions.map(each => [userText(each.name || `Session ${each.id}`, "b"), each.member, lastContact(each), holds(each.holds), endSessionButton(each.id, each.name)]);
  return [renderTable(["Client", "Connected to", "Heard", isOld ? "Held" : "Holds", ""], rows, "stack aside", sessions.map(each => each.id)),
    sessionPaging.render(sessions.length, more ? sessions.at(-1).id : null, total, is_total_exact),
    are_holds_complete ? null : el("p", { class: "soft" }, "There are too many resources or holders to search them all, so a session may hold more.")];
}

const sessionsPanel = new Panel("sessions", 5, {
  parameters: () => ({ name: $("name").value, after: sessionPaging.after }),
  render: (found, isOld) => sessionPaging.leaveIfEmpty(found.sessions) || show("session-list", () => renderSessions(found, isOld)),
  renderError: message => setChildren($("session-list"), message),
});

// -- start ------------------------------------------------------------------------------------------------------------

for (const [id, paging, panel] of [["path", resourcePaging, resourcesPanel], ["key", keyPaging, resourcePanel], ["name", sessionPaging, sessionsPanel]]) {
  $(id).addEventListener("input", () => { paging.reset(); panel.refreshIn(150); });
}
$("resource-list").addEventListener("keydown", event => {
  const step = { ArrowDown: "nextElementSibling", ArrowUp: "previousElementSibling" }[event.key];
  if (!step || !event.target.matches("button")) return;
  event.preventDefault();
  event.target[step]?.focus();
});
$("ask-no").addEventListener("click", () => $("ask").close());
document.addEventListener("visibilitychange", () => { if (!document.hidden) refreshAll(); });
setInterval(showAges, 1000);

// The panels need runbooks.js, which runs after this script. The browser's own jump to an anchor comes too early, while
// the sections above it are still empty.
const loaded = new Promise(resolve => document.addEventListener("DOMContentLoaded", resolve))
  .then(() => Promise.all([loadAllowedActions(), ...panels.map(panel => panel.refresh().catch(showScriptError))]));
loaded.then(() => $(location.hash === "#resources" && location.search.includes("open=") ? "resource" : location.hash.slice(1))?.scrollIntoView());
