"use strict";
// Reads the console's JSON and shows it. All text becomes text nodes; nothing is ever parsed as HTML.

const $ = id => document.getElementById(id);
const SVG = "http://www.w3.org/2000/svg";

function el(name, attributes, ...children) {
  const node = ["svg", "path", "line"].includes(name) ? document.createElementNS(SVG, name) : document.createElement(name);
  for (const [key, value] of Object.entries(attributes || {})) {
    if (typeof value === "function") node.addEventListener(key, value);
    else if (value !== null && value !== undefined) node.setAttribute(key, value);
  }
  node.append(...children.flat().filter(each => each !== null && each !== undefined));
  return node;
}

// -- how things are said ----------------------------------------------------------------------------------------------

const number = value => value.toLocaleString("en");
const counted = (count, one, many) => `${number(count)} ${count === 1 ? one : many}`;
const clock = ms => new Date(ms).toLocaleTimeString("en-GB", { hour: "2-digit", minute: "2-digit" });
const sentence = text => (text && !/[.!?]$/.test(text) ? `${text}.` : text);
const titled = text => (text === "etcd" ? text : text.charAt(0).toUpperCase() + text.slice(1));

function duration(ms) {
  const seconds = ms / 1000;
  if (seconds < 10) return `${seconds.toFixed(1)} s`;
  if (seconds < 120) return `${Math.round(seconds)} s`;
  if (seconds < 7200) return `${Math.round(seconds / 60)} min`;
  if (seconds < 172800) return `${Math.round(seconds / 3600)} h`;
  return `${Math.round(seconds / 86400)} days`;
}

function bytes(size) {
  const units = ["bytes", "KiB", "MiB", "GiB", "TiB"];
  let at = 0;
  while (size >= 1024 && at < units.length - 1) { size /= 1024; at += 1; }
  return `${at && size < 10 ? size.toFixed(1) : Math.round(size)} ${units[at]}`;
}

function table(heads, rows, kind) {
  return el("table", { class: kind },
    el("thead", {}, el("tr", {}, heads.map(head => el("th", { scope: "col" }, head)))),
    el("tbody", {}, rows.map(cells => el("tr", {}, cells.map((cell, at) => el("td", { "data-name": heads[at], class: { Key: "key", "": "act" }[heads[at]] }, cell ?? []))))));
}

// Shows new children only where something has changed, and leaves the keyboard where it was.
function show(container, data, make) {
  const text = JSON.stringify(data);
  if (container.shown === text) return;
  container.shown = text;
  const focused = container.contains(document.activeElement) ? document.activeElement.dataset.id : undefined;
  const top = container.scrollTop;
  container.replaceChildren(...[make(data)].flat());
  container.scrollTop = top;
  if (focused) [...container.querySelectorAll("[data-id]")].find(each => each.dataset.id === focused)?.focus();
}

// -- asking -----------------------------------------------------------------------------------------------------------

const PATIENCE_SECONDS = 8;

async function ask(name, parameters = {}) {
  const answer = await fetch(`${name}?${new URLSearchParams(parameters)}`, { signal: AbortSignal.timeout(PATIENCE_SECONDS * 1000) });
  if (!answer.ok) throw Object.assign(new Error((await answer.text()).trim()), { isAnswer: true });
  return answer.json();
}

// -- doing ------------------------------------------------------------------------------------------------------------

const may = new Set();  // what this person may have done
const ending = new Set();  // sessions that are on their way out

function button(action, of, label, question) {
  if (!may.has(action)) return null;
  return el("button", { "data-id": `${action} ${of}`, "aria-label": `${label}: ${question.about}`, click: () => askFirst(action, of, question) }, label);
}

// A dangerous one is not what a hurried person presses: the other button stands out then.
function askFirst(action, of, { title, text, warning = "", go, done = () => {} }) {
  const box = $("ask"), yes = $("ask-yes"), error = $("ask-error");
  for (const [id, said] of [["ask-title", title], ["ask-text", text], ["ask-warning", warning], ["ask-error", ""], ["ask-yes", go]]) $(id).textContent = said;
  yes.className = warning ? "danger" : "go";
  $("ask-no").className = warning ? "go" : "";
  yes.disabled = false;
  yes.onclick = async () => {
    yes.disabled = true;
    error.textContent = "";
    try {
      const answer = await fetch("act", { method: "POST", headers: { "content-type": "application/json" }, body: JSON.stringify({ action, of }) });
      if (!answer.ok) throw new Error((await answer.text()).trim());
      done();
      box.close();
      SECONDS.forEach((_, refresh) => soon(refresh));
    } catch (problem) {
      error.textContent = sentence(problem.message);
      yes.disabled = false;
    }
  };
  box.showModal();
}

function endSession(label, id, name, timeout) {
  if (ending.has(id)) return el("span", { class: "soft" }, "Ending…");
  const who = name || `session ${id}`;
  const [, program, process, host] = /^(.*)\[(\d+)\]@(.+)$/.exec(name) || [];  // what clients are called by themselves
  return button("end session", id, label, {
    about: who,
    title: `End the session of ${who}?`,
    text: `The client stops its work, and loses everything that it holds. The next in line follows${timeout ? `, within about ${duration(timeout)}` : ""}.`,
    warning: "If you are not sure, end its process first"
      + (host ? `: it is process ${process} (${program}) on ${host}. ` : ". ")
      + "Threads, blocking code and programs that it has started cannot be cancelled from here: they may keep working next to the following holder.",
    go: "End session",
    done: () => ending.add(id),
  });
}

// -- the cluster ------------------------------------------------------------------------------------------------------

const SIGNS = {
  good: "M4 12.5l5 5L20 6.5",
  warn: "M12 3l9.5 17h-19zM12 10v4.5M12 17v.5",
  bad: "M12 3a9 9 0 1 0 .01 0zM12 7.5v5.5M12 16v.5",
};

function headline({ problems, leader, others, hidden }) {
  const [worst, ...rest] = problems;
  const level = !worst ? (hidden ? "" : "good") : worst.stops_writes ? "bad" : "warn";
  $("state").className = `state ${level}`;
  if (!worst && hidden) return [el("div", {}, el("strong", {}, `${leader} leads`), el("p", {}, "Only users who may administer the cluster see how its members are."))];
  const since = worst?.since_ms ? ` Since ${clock(worst.since_ms)}.` : "";
  return [
    el("svg", { viewBox: "0 0 24 24", "aria-hidden": "true" },
      el("path", { d: SIGNS[level], fill: "none", stroke: "currentColor", "stroke-width": 2.2, "stroke-linecap": "round", "stroke-linejoin": "round" })),
    worst
      ? el("div", {}, el("strong", {}, worst.title), el("p", {}, `${sentence(worst.text)}${since}`), worst.todo && el("p", {}, worst.todo),
        worst.runbook && el("p", {}, runbookLink(worst.runbook, "What to do, step by step")),
        rest.length ? el("ul", {}, rest.map(each => el("li", {}, el("b", {}, each.title), ` ${sentence(each.text)} ${each.todo} `, each.runbook && runbookLink(each.runbook, "Step by step")))) : null)
      : el("div", {}, el("strong", {}, "All members are well"), el("p", {}, `${leader} leads${others ? `, and ${counted(others, "other member follows", "other members follow")}` : ""}.`))];
}

// Nothing is wrong with the cluster, and a program stands still.
function waits({ waits: found, more }) {
  if (!found.length) return [];
  const who = each => each.name || `session ${each.session}`;
  const since = each => (each.age_ms === null ? "since before this member started" : `for ${duration(each.age_ms)}`);
  const held = each => (each.holding === 1 ? `${who(each)} has held it ${since(each)}` : `${number(each.holding)} hold it, ${who(each)} ${since(each)}`);
  const link = each => el("a", { href: `?${new URLSearchParams({ open: each.path })}#resources`, "data-id": `wait ${each.path}`, click: event => {
    event.preventDefault();
    openResource(each.path);
    $("resource").scrollIntoView({ block: "center" });
  } }, each.path);
  return el("div", { class: "notice" },
    found.map(each => el("p", {}, link(each), `: ${held(each)}, and ${counted(each.waiting, "waits", "wait")}.`)),
    el("p", {}, more ? `The same holds for ${number(more)} more. ` : null, runbookLink("nothing-is-wrong-and-a-program-waits", "What to do if that is too long")));
}

async function showWaits() {
  show($("waits"), await ask("waits.json"), waits);
}

function incident(each) {
  return el("li", { class: each.is_bad ? "bad" : null }, el("time", { datetime: new Date(each.time_ms).toISOString() }, clock(each.time_ms)),
    el("div", {}, el("b", {}, each.title), each.text ? el("div", { class: "soft" }, each.text) : null));
}

// -- the last hour -----------------------------------------------------------------------------------------------------

const HOUR = 3600000, WIDTH = 640, HEIGHT = 84;

// What began to be wrong, as lines across the charts; of several at once the first.
function marks({ incidents, time_ms }) {
  const bad = incidents.filter(each => each.is_bad && each.time_ms > time_ms - HOUR).reverse();
  return bad.filter((each, at) => !at || each.time_ms - bad[at - 1].time_ms > HOUR / 30);
}

function round(value) {
  const power = 10 ** Math.floor(Math.log10(Math.max(value, 0.1)));
  return [1, 2, 3, 4, 5, 6, 8, 10].find(step => step * power >= value) * power;
}

function chart(unit, say, samples, end, found) {
  const told = samples.filter(each => each[1] !== null);
  const top = round(Math.max(...told.map(each => each[1]), 1));
  const x = time => WIDTH * (1 - (end - time) / HOUR), y = value => HEIGHT * (1 - value / top);
  let line = "", area = "", before = null;
  for (const [time, value] of told) {
    const joined = before !== null && time - before <= 40000;  // a member that was away leaves a gap
    if (!joined && before !== null) area += `L${x(before).toFixed(1)} ${HEIGHT}Z`;
    line += `${joined ? "L" : "M"}${x(time).toFixed(1)} ${y(value).toFixed(1)}`;
    area += `${joined ? "L" : `M${x(time).toFixed(1)} ${HEIGHT}L`}${x(time).toFixed(1)} ${y(value).toFixed(1)}`;
    before = time;
  }
  if (before !== null) area += `L${x(before).toFixed(1)} ${HEIGHT}Z`;
  const last = told.length && end - before <= 40000 ? say(told[told.length - 1][1]) : "–";
  const across = { "vector-effect": "non-scaling-stroke" };
  const svg = el("svg", { class: "chart", viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", role: "img", "aria-label": `${last} ${unit}; at most ${say(top)} in the last hour` },
    [0, 0.5, 1].map(part => el("line", { class: "grid", x1: 0, x2: WIDTH, y1: y(top * part), y2: y(top * part), ...across })),
    el("path", { class: "area", d: area }), el("path", { class: "line", d: line, ...across }),
    found.map(each => el("line", { class: "fault", x1: x(each.time_ms), x2: x(each.time_ms), y1: 0, y2: HEIGHT, ...across })));
  return el("figure", {}, el("figcaption", {}, el("b", {}, last), ` ${unit}`),
    el("div", { class: "plot" }, svg, el("div", { class: "scale" }, [top, top / 2, 0].map(tick => el("span", {}, say(tick))))));
}

function charts({ history, hidden, marks: found }) {
  if (hidden) return el("p", { class: "soft" }, "You may not see this.");
  if (!history.length) return el("p", { class: "soft" }, "The first figures come ten seconds after a member has started.");
  const end = history[history.length - 1][0];
  const whole = value => number(value < 10 ? Math.round(value * 10) / 10 : Math.round(value));
  return [
    chart("writes per second", whole, history.map(([time, writes]) => [time, writes]), end, found),
    chart("ms until a write is safe, 99th percentile", whole, history.map(([time, , safe]) => [time, safe]), end, found),
    el("div", { class: "axis soft" }, [HOUR, HOUR / 2, 0].map(ago => el("span", {}, clock(end - ago))))];
}

function role(member, cluster) {
  if (member.role === "leader") return `Leader, term ${number(cluster.term)}`;
  if (member.role === "passive") return "Follows, without a vote";
  return titled(member.role);
}

// What is told of a member that answers: what it is called, by what it is known, and how it is said.
const FACTS = [
  ["Log", "lag", lag => (lag < 100 ? "Up to date" : `${number(lag)} behind`)],
  ["Flush, p99", "flush_ms", ms => (ms < 0.1 ? "< 0.1 ms" : `${ms.toFixed(1)} ms`)],
  ["Free disk", "free_bytes", bytes],
  ["Memory", "memory_bytes", bytes],
  ["Snapshot", "snapshot_ms", (ms, now) => `${duration(Math.max(0, now - ms))} ago`],
  ["Clients", "clients", number],
];

function members(cluster) {
  const isTold = (member, name) => member[name] !== null && member[name] !== undefined;
  const facts = FACTS.filter(([, name]) => cluster.members.some(member => isTold(member, name)));
  return table(["Member", "Role", ...facts.map(([title]) => title), ""], cluster.members.map(member => {
    const lost = ["unreachable", "halted"].includes(member.role);
    return [
      [el("span", { class: lost ? "mark lost" : "mark" }), el("b", {}, member.id), el("span", { class: "soft" }, ` ${member.address}`)],
      el("span", { class: lost ? "bad-text" : null, title: member.why }, role(member, cluster)),
      ...facts.map(([, name, say]) => (isTold(member, name) ? say(member[name], cluster.time_ms) : null)),
      [member.role === "follower" ? button("hand over", member.id, "Let it lead", {
        about: member.id, title: `Let ${member.id} lead?`, text: "Writes pause for less than a second.", go: "Let it lead",
      }) : null,
      member.id === cluster.seen_from ? button("snapshot", null, "Snapshot", {
        about: member.id, title: `Have ${member.id} take a snapshot?`, text: "It keeps serving meanwhile, and can shorten its log afterwards.", go: "Take it",
      }) : null].filter(Boolean)];
  }), "stack");
}

function quotas(found) {
  const units = [...new Set(found.flatMap(each => Object.keys(each.shares)))];
  return table(["Team", ...units.map(titled), "Refused"], found.map(each => [
    el("b", {}, titled(each.team)),
    ...units.map(unit => {
      if (!each.shares[unit]) return null;
      const [used, limit] = each.shares[unit];
      return el("span", { class: used >= limit ? "bad-text" : null }, `${number(used)} of ${number(limit)}`);
    }),
    each.refusals ? number(each.refusals) : null]), "stack");
}

let addresses = "";  // of the members, as commands want them

async function showCluster() {
  const cluster = await ask("cluster.json");
  addresses = cluster.members.every(each => each.address) ? cluster.members.map(each => `${each.id}=${each.address}`).join(",") : "";
  $("cluster").textContent = cluster.cluster;
  document.title = `${cluster.problems.length ? cluster.problems[0].title : cluster.cluster} · Copycat`;
  $("seen").textContent = `${cluster.seen_from ? `seen from ${cluster.seen_from}, ` : ""}${new Date(cluster.time_ms).toLocaleTimeString("en-GB")}`;
  show($("state"), { problems: cluster.problems, leader: cluster.leader, others: cluster.members.length - 1, hidden: cluster.hidden }, headline);
  show($("incidents"), cluster.hidden ? null : cluster.incidents, found => (found ? found.map(incident) : el("p", { class: "soft" }, "You may not see this.")));
  show($("charts"), { history: cluster.history, hidden: cluster.hidden, marks: marks(cluster) }, charts);
  show($("member-list"), { ...cluster, problems: null, incidents: null, history: null, quotas: null, may: [...may] }, members);
  $("quotas").hidden = !cluster.quotas.length;
  show($("quota-list"), cluster.quotas, quotas);
}

// -- resources --------------------------------------------------------------------------------------------------------

// A page has 25 entries, or fewer if they are large. So each remembers after which key it begins, and at which number.
const FIRST = { after: "", number: 1 };
const opened = { path: new URLSearchParams(location.search).get("open"), prefix: "", pages: [FIRST] };

function brief(resource) {
  const told = resource.brief;
  if (told === null) return "";
  switch (resource.type) {
    case "map": return counted(told, "entry", "entries");
    case "set": return counted(told, "member", "members");
    case "counter": return number(told);
    case "topic": return counted(told, "listens", "listen");
    case "queue": return counted(told, "item waits", "items wait");
  }
  const [holding, waiting] = told;
  const held = resource.type === "election" ? (holding ? "Led" : "No leader")
    : resource.type === "lock" ? (holding ? "Held" : "Free") : holding ? `${number(holding)} hold` : "Free";
  return waiting ? `${held}, ${counted(waiting, "waits", "wait")}` : held;
}

function resources(found) {
  if (!found.resources.length) return el("p", { class: "soft" }, found.hidden ? "There are none that you may see." : found.prefix ? "No path begins with that." : "There are no resources yet.");
  return [
    ...found.resources.map(each => el("button", {
      "data-id": each.path, "aria-current": String(each.path === opened.path), click: () => openResource(each.path),
    }, el("span", {}, each.path), el("span", { class: "soft" }, titled(each.type)), el("small", {}, brief(each)))),
    found.more ? el("p", { class: "soft" }, "There are more: say how the path begins.") : null].filter(Boolean);
}

async function showResources() {
  const prefix = $("path").value;
  const found = await ask("resources.json", { prefix });
  if (prefix !== $("path").value) return;
  if (opened.path === null && found.resources.length) openResource(found.resources[0].path, false);
  show($("resource-list"), { ...found, prefix, open: opened.path }, resources);
}

function openResource(path, asked = true) {
  Object.assign(opened, { path, prefix: "", pages: [FIRST] });
  if (asked) history.replaceState(null, "", `?${new URLSearchParams({ open: path })}${location.hash}`);
  soon(showResources);
  soon(showResource);
}

function value(found) {
  return found.text === null ? el("span", { class: "soft" }, `${bytes(found.size)}, too much to show`) : el("code", {}, found.text);
}

function pager(found, count) {
  const first = opened.pages.at(-1).number;
  const turn = change => () => { change(); soon(showResource); };
  const range = count ? `${number(first)} to ${number(first + count - 1)}${opened.prefix ? "" : ` of ${number(found.size)}`}` : "";
  if (opened.pages.length === 1 && found.after === null) return null;
  return el("div", { class: "pager" },
    el("button", { "data-id": "back", disabled: opened.pages.length > 1 ? null : "", click: turn(() => opened.pages.pop()) }, "Back"),
    el("button", { "data-id": "next", disabled: found.after === null ? "" : null, click: turn(() => opened.pages.push({ after: found.after, number: first + count })) }, "Next"),
    el("span", { class: "soft" }, range));
}

function claims(found) {
  const verb = found.type === "election" ? "leads" : "holds it";
  const who = claim => claim.name || `Session ${claim.session}`;
  const age = claim => (claim.age_ms === null ? "longer than this member has run" : duration(claim.age_ms));
  const detail = claim => `${claim.name ? `session ${claim.session} · ` : ""}token ${number(claim.token)}`;
  const one = found.holders.length === 1 && found.type !== "queue" ? found.holders[0] : null;
  return [
    one ? el("div", { class: "head" }, el("div", {}, el("p", {}, el("b", {}, `${who(one)} ${verb}`), `, ${one.age_ms === null ? "" : "for "}${age(one)}`), el("p", { class: "soft" }, detail(one))), endSession("Release…", one.session, one.name)) : null,
    !one && found.holders.length ? table(["Holder", "For", "Token", ""], found.holders.map(each => [who(each), age(each), number(each.token), endSession("Release…", each.session, each.name)]), "stack") : null,
    !found.holders.length && found.type !== "queue" ? el("p", {}, found.type === "election" ? "There is no leader." : "It is free.") : null,
    found.line.length ? [el("h4", {}, `In line: ${number(found.waiting)}`), table(["Client", "Waits for"], found.line.map(each => [who(each), age(each)]), "stack")] : null,
  ].flat().filter(Boolean);
}

// Members of an earlier release list neither what is taken nor what is next.
function items(found) {
  const list = (title, heads, some, cells) => (some.length ? [el("h4", {}, title), table(["Item", ...heads], some.map(each => [value(each), ...cells(each)]), "stack")] : []);
  const age = each => (each.age_ms === null ? null : duration(each.age_ms));
  const tried = each => (each.attempts ? counted(each.attempts, "time", "times") : null);
  const idle = found.line.length ? `, and ${counted(found.waiting, "worker waits", "workers wait")} for one` : "";
  return [
    el("p", {}, `${counted(found.items, "item waits", "items wait")}${idle}.`),
    ...claims({ ...found, holders: found.taken.length ? [] : found.holders, line: [] }),
    ...list("Taken", ["By", "For", "Tried", ""], found.taken, each => [each.name || `Session ${each.session}`, age(each), tried(each), endSession("Release…", each.session, each.name)]),
    ...list("Next", ["Waits for", "Due", "Tried"], found.next, each => [age(each), each.delay_ms ? `In ${duration(each.delay_ms)}` : "Now", tried(each)]),
    ...list("Set aside: failed too often", ["Tried", "Last error"], found.dead, each => [tried(each), each.why])];
}

function content(found) {
  if ("entries" in found) {
    if (!found.entries.length) return [el("p", { class: "soft" }, opened.prefix ? "No key begins with that." : "It is empty.")];
    return [table(["Key", "Value"], found.entries.map(each => [el("code", {}, each.key), value(each)])), pager(found, found.entries.length)];
  }
  if ("members" in found) {
    if (!found.members.length) return [el("p", { class: "soft" }, opened.prefix ? "No member begins with that." : "It is empty.")];
    return [table(["Member"], found.members.map(each => [el("code", {}, each)])), pager(found, found.members.length)];
  }
  if ("value" in found) return [found.value === null ? el("p", { class: "soft" }, "No value is set.") : value(found.value)];
  if ("number" in found) return [el("p", { class: "big" }, number(found.number))];
  if ("listeners" in found) return [el("p", {}, `${counted(found.listeners, "handle listens", "handles listen")}. What is published is not kept.`)];
  if ("items" in found) return items(found);
  if ("holders" in found) return claims(found);
  return [el("p", { class: "soft" }, "This is a state machine of your own. ", el("code", {}, "copycat inspect"), " shows what it holds.")];
}

function resource(found) {
  const search = "size" in found ? el("input", {
    type: "search", "data-id": "search", placeholder: "Keys that begin with", "aria-label": "Keys that begin with", autocomplete: "off", spellcheck: "false", value: opened.prefix,
    input: event => { Object.assign(opened, { prefix: event.target.value, pages: [FIRST] }); soon(showResource, 150); },
  }) : null;
  const kind = el("span", { class: "soft" }, ` ${titled(found.type)}`);
  return [el("div", { class: "head" }, el("h3", {}, found.path, kind), search), el("div", { id: "content" })];
}

async function showResource() {
  if (opened.path === null) return show($("resource"), null, () => []);
  const { path, prefix, pages } = opened, page = pages.at(-1);
  let found;
  try {
    found = await ask("resource.json", { path, prefix, after: page.after });
  } catch (error) {
    if (path === opened.path) show($("resource"), { path, why: error.message }, data => [el("h3", {}, data.path), el("p", { class: "soft" }, data.why)]);
    return;
  }
  if (path !== opened.path || prefix !== opened.prefix || page !== opened.pages.at(-1)) return;
  if ((found.entries ?? found.members)?.length === 0 && pages.length > 1) {  // what was there is gone
    pages.pop();
    return soon(showResource);
  }
  show($("resource"), { path, type: found.type }, () => resource(found));
  show($("content"), { found, prefix, may: [...may], ending: [...ending] }, () => content(found).filter(Boolean));
}

// -- sessions ---------------------------------------------------------------------------------------------------------

const listed = { befores: [0] };

function sessions(found) {
  if (!found.sessions.length) return el("p", { class: "soft" }, found.name ? "No client has such a name." : "No client has a session.");
  const heard = each => (each.silent_ms === undefined ? null : each.silent_ms < 1000 ? "Just now" : `${duration(each.silent_ms)} ago`);
  const rows = found.sessions.map(each => [el("b", {}, each.name || `Session ${each.id}`), each.member, heard(each), each.holds?.join(", "), endSession("End…", each.id, each.name, each.timeout_ms)]);
  const turn = change => () => { change(); soon(showSessions); };
  const { befores } = listed;
  return [table(["Client", "Connected to", "Heard", "Holds", ""], rows, "stack aside"),
    found.more || befores.length > 1 ? el("div", { class: "pager" },
      el("button", { "data-id": "back", disabled: befores.length > 1 ? null : "", click: turn(() => befores.pop()) }, "Back"),
      el("button", { "data-id": "next", disabled: found.more ? null : "", click: turn(() => befores.push(found.sessions[found.sessions.length - 1].id)) }, "Next")) : null].filter(Boolean);
}

async function showSessions() {
  const name = $("name").value;
  const found = await ask("sessions.json", { name, after: listed.befores[listed.befores.length - 1] });
  if (name !== $("name").value) return;
  if (!found.sessions.length && listed.befores.length > 1) {  // those that were there have ended
    listed.befores.pop();
    return soon(showSessions);
  }
  show($("session-list"), { ...found, name, may: [...may], ending: [...ending] }, sessions);
}

// -- again and again --------------------------------------------------------------------------------------------------

const timers = new Map();
const LISTS = new Map([[showResources, "resource-list"], [showSessions, "session-list"]]);
const SECONDS = new Map([[showCluster, 2], [showResources, 5], [showResource, 3], [showSessions, 5], [showWaits, 10]]);

async function run(refresh) {
  timers.delete(refresh);
  try {
    if (!document.hidden) await refresh();
    if (refresh === showCluster) document.body.classList.remove("stale");
  } catch (error) {
    if (refresh === showCluster) noAnswer(error);
    else if (error.isAnswer && LISTS.has(refresh)) show($(LISTS.get(refresh)), error.message, why => el("p", { class: "soft" }, sentence(why)));
  } finally {
    if (!timers.has(refresh)) soon(refresh, SECONDS.get(refresh) * 1000);  // else it was asked for meanwhile
  }
}

function soon(refresh, ms = 0) {
  clearTimeout(timers.get(refresh));
  timers.set(refresh, setTimeout(run, ms, refresh));
}

function noAnswer(error) {
  document.body.classList.add("stale");
  const why = error.isAnswer ? error.message  // a browser's own words are about fetch and signals
    : error.name === "TimeoutError" ? `It has said nothing for ${PATIENCE_SECONDS} s` : "This browser cannot connect to it";
  const todo = "The page shows its last answer. Check whether this member runs, and open the console of another.";
  show($("state"), { problems: [{ title: "This member does not answer", text: why, todo, stops_writes: true }] }, headline);
}

$("path").addEventListener("input", () => soon(showResources, 150));
$("name").addEventListener("input", () => { listed.befores = [0]; soon(showSessions, 150); });
$("resource-list").addEventListener("keydown", event => {
  const step = { ArrowDown: "nextElementSibling", ArrowUp: "previousElementSibling" }[event.key];
  if (!step || !event.target.matches("button")) return;
  event.preventDefault();
  event.target[step]?.focus();
});
$("ask-no").addEventListener("click", () => $("ask").close());
document.addEventListener("visibilitychange", () => { if (!document.hidden) SECONDS.forEach((_, refresh) => soon(refresh)); });
ask("actions.json").then(names => names.forEach(name => may.add(name)), () => {}).then(() => SECONDS.forEach((_, refresh) => soon(refresh)));
