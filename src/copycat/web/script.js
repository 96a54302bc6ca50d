"use strict";
// Fetches the console's JSON and renders it. All text is inserted as text nodes, and is never parsed as HTML.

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

// -- formatting -------------------------------------------------------------------------------------------------------

const formatNumber = value => value.toLocaleString("en");
const pluralize = (count, one, many) => `${formatNumber(count)} ${count === 1 ? one : many}`;
const formatTime = ms => new Date(ms).toLocaleTimeString("en-GB", { hour: "2-digit", minute: "2-digit" });
const withFullStop = text => (text && !/[.!?]$/.test(text) ? `${text}.` : text);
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

function renderTable(heads, rows, className) {
  return el("table", { class: className },
    el("thead", {}, el("tr", {}, heads.map(head => el("th", { scope: "col" }, head)))),
    el("tbody", {}, rows.map(cells => el("tr", {}, cells.map((cell, at) => el("td", { "data-name": heads[at], class: { Key: "key", "": "act" }[heads[at]] }, cell ?? []))))));
}

// Re-renders the container only if its data has changed, and preserves keyboard focus and scroll position.
function updateIfChanged(container, data, render) {
  const text = JSON.stringify(data);
  if (container.renderedData === text) return;
  container.renderedData = text;
  const focused = container.contains(document.activeElement) ? document.activeElement.dataset.id : undefined;
  const top = container.scrollTop;
  try {
    container.replaceChildren(...[render(data)].flat());
  } catch (error) {  // the other sections are still updated
    container.replaceChildren(el("p", { class: "bad-text" }, "This section cannot be shown: see the error at the top of the page."));
    showScriptError(error);
  }
  container.scrollTop = top;
  if (focused) [...container.querySelectorAll("[data-id]")].find(each => each.dataset.id === focused)?.focus();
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

// JavaScript rounds integers above 2^53, such as a large counter. They are only displayed, so keep them as text.
const keepLargeInteger = (_, value, parsed) => (!Number.isSafeInteger(value) && /^-?\d+$/.test(parsed?.source) ? formatNumber(BigInt(parsed.source)) : value);

async function fetchJson(name, parameters = {}) {
  let response, text;
  try {
    response = await fetch(`${name}?${new URLSearchParams(parameters)}`, { signal: AbortSignal.timeout(FETCH_TIMEOUT_SECONDS * 1000) });
    text = await response.text();
  } catch (error) {  // the browser's own messages are too technical
    throw new RequestError(error.name === "TimeoutError" ? `It has not responded for ${FETCH_TIMEOUT_SECONDS} s` : "This browser cannot connect to it");
  }
  if (!response.ok) throw Object.assign(new RequestError(text.trim()), { isHttpError: true });
  try {
    return JSON.parse(text, keepLargeInteger);
  } catch {
    throw new RequestError("The response is not JSON, but perhaps the login page of a proxy: reload the page");
  }
}

// -- actions ----------------------------------------------------------------------------------------------------------

const allowedActions = new Set();  // the actions that this user may perform
const endingSessions = new Set();  // sessions that were ended, but have not expired yet

function actionButton(action, of, label, confirmation) {
  if (!allowedActions.has(action)) return null;
  return el("button", { "data-id": `${action} ${of}`, "aria-label": `${label}: ${confirmation.about}`, click: () => confirmAction(action, of, confirmation) }, label);
}

// For a dangerous action, Cancel is the highlighted button, so that a hurried user does not confirm by accident.
function confirmAction(action, of, { title, text, warning = "", confirmLabel, onSuccess = () => {} }) {
  const box = $("ask"), yes = $("ask-yes"), error = $("ask-error");
  for (const [id, label] of [["ask-title", title], ["ask-text", text], ["ask-warning", warning], ["ask-error", ""], ["ask-yes", confirmLabel]]) $(id).textContent = label;
  yes.className = warning ? "danger" : "go";
  $("ask-no").className = warning ? "go" : "";
  yes.disabled = false;
  yes.onclick = async () => {
    yes.disabled = true;
    error.textContent = "";
    try {
      const response = await fetch("act", { method: "POST", headers: { "content-type": "application/json" }, body: JSON.stringify({ action, of }) });
      if (!response.ok) throw new Error((await response.text()).trim());
      onSuccess();
      box.close();
      REFRESH_SECONDS.forEach((_, refresh) => scheduleRefresh(refresh));
    } catch (problem) {
      error.textContent = withFullStop(problem.message);
      yes.disabled = false;
    }
  };
  box.showModal();
}

function endSessionButton(label, id, name, timeout) {
  if (endingSessions.has(id)) return el("span", { class: "soft" }, "Ending…");
  const who = name || `session ${id}`;
  const [, program, process, host] = /^(.*)\[(\d+)\]@(.+)$/.exec(name) || [];  // the format of default client names
  return actionButton("end session", id, label, {
    about: who,
    title: `End the session of ${who}?`,
    text: `The client stops its work, and loses everything that it holds. The next in line follows${timeout ? `, within about ${formatDuration(timeout)}` : ""}.`,
    warning: "If you are not sure, end its process first"
      + (host ? `: it is process ${process} (${program}) on ${host}. ` : ". ")
      + "Threads, blocking code and programs that it has started cannot be cancelled from here: they may keep working next to the following holder.",
    confirmLabel: "End session",
    onSuccess: () => endingSessions.add(id),
  });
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

// Lists long-held locks, which can block a program even though the cluster is healthy.
function renderWaits({ waits: found, more }) {
  if (!found.length) return [];
  const who = each => each.name || `session ${each.session}`;
  const since = each => (each.age_ms === null ? "since before this member started" : `for ${formatDuration(each.age_ms)}`);
  const held = each => (each.holding === 1 ? `${who(each)} has held it ${since(each)}` : `${formatNumber(each.holding)} hold it, ${who(each)} ${since(each)}`);
  const link = each => el("a", { href: `?${new URLSearchParams({ open: each.path })}#resources`, "data-id": `wait ${each.path}`, click: event => {
    event.preventDefault();
    openResource(each.path);
    $("resource").scrollIntoView({ block: "center" });
  } }, each.path);
  return el("div", { class: "notice" },
    found.map(each => el("p", {}, link(each), "key" in each
      ? [", key ", el("code", {}, each.key), `: ${who(each)} has held it ${since(each)}, and another client waits.`]
      : `: ${held(each)}, and ${pluralize(each.waiting, "waits", "wait")}.`)),
    el("p", {}, more ? `${formatNumber(more)} more are in the same state. ` : null, runbookLink("nothing-is-wrong-and-a-program-waits", "What to do if that is too long")));
}

async function showWaits() {
  updateIfChanged($("waits"), await fetchJson("waits.json"), renderWaits);
}

function renderIncident(each) {
  return el("li", { class: each.is_bad ? "bad" : null }, el("time", { datetime: new Date(each.time_ms).toISOString() }, formatTime(each.time_ms)),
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

function renderChart(unit, format, samples, end, found) {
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
  const last = points.length && end - before <= 40000 ? format(points[points.length - 1][1]) : "–";
  const across = { "vector-effect": "non-scaling-stroke" };
  const svg = el("svg", { class: "chart", viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", role: "img", "aria-label": `${last} ${unit}; at most ${format(top)} in the last hour` },
    [0, 0.5, 1].map(part => el("line", { class: "grid", x1: 0, x2: WIDTH, y1: y(top * part), y2: y(top * part), ...across })),
    el("path", { class: "area", d: area }), el("path", { class: "line", d: line, ...across }),
    found.map(each => el("line", { class: "fault", x1: x(each.time_ms), x2: x(each.time_ms), y1: 0, y2: HEIGHT, ...across })));
  return el("figure", {}, el("figcaption", {}, el("b", {}, last), ` ${unit}`),
    el("div", { class: "plot" }, svg, el("div", { class: "scale" }, [top, top / 2, 0].map(tick => el("span", {}, format(tick))))));
}

function renderCharts({ history, hidden, marks: found }) {
  if (hidden) return el("p", { class: "soft" }, "You may not see this.");
  if (!history.length) return el("p", { class: "soft" }, "The first measurements appear ten seconds after a member starts.");
  const end = history[history.length - 1][0];
  const formatTick = value => formatNumber(value < 10 ? Math.round(value * 10) / 10 : Math.round(value));
  return [
    renderChart("writes per second", formatTick, history.map(([time, writes]) => [time, writes]), end, found),
    renderChart("ms until a write is safe, 99th percentile", formatTick, history.map(([time, , safe]) => [time, safe]), end, found),
    el("div", { class: "axis soft" }, [HOUR, HOUR / 2, 0].map(ago => el("span", {}, formatTime(end - ago))))];
}

function roleLabel(member, cluster) {
  if (member.role === "leader") return `Leader, term ${formatNumber(cluster.term)}`;
  if (member.role === "passive") return "Passive (no vote)";
  return capitalize(member.role);
}

// The optional columns of the member table: heading, JSON field and formatter.
const MEMBER_COLUMNS = [
  ["Log", "lag", lag => (lag < 100 ? "Up to date" : `${formatNumber(lag)} behind`)],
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
      [el("span", { class: lost ? "mark lost" : "mark" }), el("b", {}, member.id), el("span", { class: "soft" }, ` ${member.address}`)],
      el("span", { class: lost ? "bad-text" : null, title: member.why }, roleLabel(member, cluster)),
      ...columns.map(([, name, format]) => (hasField(member, name) ? format(member[name], cluster.time_ms) : null)),
      [member.role === "follower" ? actionButton("hand over", member.id, "Let it lead", {
        about: member.id, title: `Let ${member.id} lead?`, text: "Writes pause for less than a second.", confirmLabel: "Let it lead",
      }) : null,
      member.id === cluster.seen_from ? actionButton("snapshot", null, "Snapshot", {
        about: member.id, title: `Take a snapshot on ${member.id}?`, text: "The member keeps serving meanwhile, and can compact its log afterwards.", confirmLabel: "Take snapshot",
      }) : null].filter(Boolean)];
  }), "stack");
}

function renderQuotas(found) {
  const units = [...new Set(found.flatMap(each => Object.keys(each.shares)))];
  return renderTable(["Team", ...units.map(capitalize), "Refused"], found.map(each => [
    el("b", {}, capitalize(each.team)),
    ...units.map(unit => {
      if (!each.shares[unit]) return null;
      const [used, limit] = each.shares[unit];
      return el("span", { class: used >= limit ? "bad-text" : null }, `${formatNumber(used)} of ${formatNumber(limit)}`);
    }),
    each.refusals ? formatNumber(each.refusals) : null]), "stack");
}

let addresses = "";  // the members' addresses, in the format of --members

async function showCluster() {
  const cluster = await fetchJson("cluster.json");
  addresses = cluster.members.every(each => each.address) ? cluster.members.map(each => `${each.id}=${each.address}`).join(",") : "";
  $("cluster").textContent = cluster.cluster;
  document.title = `${cluster.problems.length ? cluster.problems[0].title : cluster.cluster} · Copycat`;
  $("seen").textContent = `${cluster.seen_from ? `seen from ${cluster.seen_from}, ` : ""}${new Date(cluster.time_ms).toLocaleTimeString("en-GB")}`;
  updateIfChanged($("state"), { problems: cluster.problems, leader: cluster.leader, others: cluster.members.length - 1, hidden: cluster.hidden }, renderHeadline);
  updateIfChanged($("incidents"), cluster.hidden ? null : cluster.incidents, found => (found ? found.map(renderIncident) : el("p", { class: "soft" }, "You may not see this.")));
  updateIfChanged($("charts"), { history: cluster.history, hidden: cluster.hidden, marks: incidentMarkers(cluster) }, renderCharts);
  updateIfChanged($("member-list"), { ...cluster, problems: null, incidents: null, history: null, quotas: null, actions: [...allowedActions] }, renderMembers);
  $("quotas").hidden = !cluster.quotas.length;
  updateIfChanged($("quota-list"), cluster.quotas, renderQuotas);
}

// -- periodic jobs ----------------------------------------------------------------------------------------------------

const isJobInTrouble = job => job.state === "failing" || job.state === "overdue";

function renderJobs({ jobs, more, time_ms }) {
  const when = time => {
    const ago = time_ms - Date.parse(time);
    return time && el("time", { datetime: time, title: new Date(time).toString() }, ago < 0 ? `in ${formatDuration(-ago)}` : `${formatDuration(ago)} ago`);
  };
  const withDetail = (main, detail, className = "soft") => el("div", {}, main, el("div", { class: className }, detail));
  const run = each => withDetail(each.running ? ["Started ", when(each.started_at)] : "Waits to be repeated",
    ["Due ", when(each.scheduled_at), `, attempt ${each.attempts}${each.crashes ? `, ${each.crashes} crashed` : ""}`]);
  const rows = jobs.map(job => [
    withDetail(el("b", {}, job.path), capitalize(job.state), isJobInTrouble(job) ? "bad-text" : "soft"),
    job.schedule, job.worker, job.current_run && run(job.current_run), when(job.last_success),
    job.last_error && withDetail(el("code", {}, job.last_error), when(job.last_error_at)),
    job.overdue_seconds >= 1 ? `${formatDuration(job.overdue_seconds * 1000)} overdue` : when(job.next_run)]);
  return [renderTable(["Job", "Schedule", "Worker", "Current run", "Last success", "Last error", "Next run"], rows, "stack"),
    more ? el("p", { class: "soft" }, "There are more jobs: ", el("code", {}, "copycat jobs"), " lists all.") : null].filter(Boolean);
}

function renderJobNotice(count) {
  if (!count) return [];
  return el("div", { class: "notice" }, el("p", {}, el("a", { href: "#jobs" }, pluralize(count, "job is", "jobs are"), " failing or overdue"), ". ",
    runbookLink("a-job-is-overdue-or-failing", "What to do")));
}

async function showJobs() {
  const found = await fetchJson("jobs.json");
  $("jobs").hidden = $("jobs-link").hidden = !found.jobs.length;
  updateIfChanged($("job-notice"), found.jobs.filter(isJobInTrouble).length, renderJobNotice);
  updateIfChanged($("job-list"), found, renderJobs);
}

// -- resources --------------------------------------------------------------------------------------------------------

// A page has 25 entries, or fewer if they are large. Each page therefore records the preceding key and its first row number.
const FIRST_PAGE = { after: "", number: 1 };
const selection = { path: new URLSearchParams(location.search).get("open"), prefix: "", pages: [FIRST_PAGE] };

function resourceSummary(resource) {
  const summary = resource.brief;
  if (summary === null) return "";
  switch (resource.type) {
    case "map": case "cache": return pluralize(summary, "entry", "entries");
    case "set": return pluralize(summary, "member", "members");
    case "counter": return formatNumber(summary);
    case "topic": return pluralize(summary, "listens", "listen");
    case "queue": return pluralize(summary, "item waits", "items wait");
  }
  if (!Array.isArray(summary)) return "";  // a type that this script does not know
  const [holding, waiting] = summary;
  const held = resource.type === "election" ? (holding ? "Led" : "No leader")
    : resource.type === "lock" ? (holding ? "Held" : "Free") : holding ? pluralize(holding, "holds", "hold") : "Free";
  return waiting ? `${held}, ${pluralize(waiting, "waits", "wait")}` : held;
}

function renderResourceList(found) {
  if (!found.resources.length) return el("p", { class: "soft" }, found.hidden ? "There are none that you may see." : found.prefix ? "No path has that prefix." : "There are no resources yet.");
  return [
    ...found.resources.map(each => el("button", {
      "data-id": each.path, "aria-current": String(each.path === selection.path), click: () => openResource(each.path),
    }, el("span", {}, each.path), el("span", { class: "soft" }, capitalize(each.type) + (each.durable === false ? ", not durable" : "")), el("small", {}, resourceSummary(each)))),
    found.more ? el("p", { class: "soft" }, "There are more resources: enter a path prefix to narrow the list.") : null].filter(Boolean);
}

async function showResources() {
  const prefix = $("path").value;
  const found = await fetchJson("resources.json", { prefix });
  if (prefix !== $("path").value) return;
  if (selection.path === null && found.resources.length) openResource(found.resources[0].path, false);
  updateIfChanged($("resource-list"), { ...found, prefix, open: selection.path }, renderResourceList);
}

function openResource(path, isUserChoice = true) {
  Object.assign(selection, { path, prefix: "", pages: [FIRST_PAGE] });
  if (isUserChoice) history.replaceState(null, "", `?${new URLSearchParams({ open: path })}${location.hash}`);
  scheduleRefresh(showResources);
  scheduleRefresh(showResource);
}

function renderValue(found) {
  return found.text === null ? el("span", { class: "soft" }, `${formatBytes(found.size)}, too large to show`) : el("code", {}, found.text);
}

function renderPager(found, count) {
  const first = selection.pages.at(-1).number;
  const turn = change => () => { change(); scheduleRefresh(showResource); };
  const range = count ? `${formatNumber(first)} to ${formatNumber(first + count - 1)}${selection.prefix ? "" : ` of ${formatNumber(found.size)}`}` : "";
  if (selection.pages.length === 1 && found.after === null) return null;
  return el("div", { class: "pager" },
    el("button", { "data-id": "back", disabled: selection.pages.length > 1 ? null : "", click: turn(() => selection.pages.pop()) }, "Back"),
    el("button", { "data-id": "next", disabled: found.after === null ? "" : null, click: turn(() => selection.pages.push({ after: found.after, number: first + count })) }, "Next"),
    el("span", { class: "soft" }, range));
}

function renderHoldersAndWaiters(found) {
  const verb = found.type === "election" ? "leads" : "holds it";
  const who = claim => claim.name || `Session ${claim.session}`;
  const age = claim => (claim.age_ms === null ? "longer than this member has run" : formatDuration(claim.age_ms));
  const detail = claim => `${claim.name ? `session ${claim.session} · ` : ""}token ${formatNumber(claim.token)}`;
  const keyHeading = found.holders.some(each => "key" in each) ? ["Key"] : [];  // for a lock table
  const keyCell = claim => keyHeading.map(() => el("code", {}, claim.key));
  const one = found.holders.length === 1 && found.type !== "queue" && !keyHeading.length ? found.holders[0] : null;
  return [
    one ? el("div", { class: "head" }, el("div", {}, el("p", {}, el("b", {}, `${who(one)} ${verb}`), `, ${one.age_ms === null ? "" : "for "}${age(one)}`), el("p", { class: "soft" }, detail(one))), endSessionButton("Release…", one.session, one.name)) : null,
    !one && found.holders.length ? renderTable([...keyHeading, "Holder", "For", "Token", ""], found.holders.map(each => [...keyCell(each), who(each), age(each), formatNumber(each.token), endSessionButton("Release…", each.session, each.name)]), "stack") : null,
    found.holders.length && found.holding > found.holders.length ? el("p", { class: "soft" }, `${formatNumber(found.holding - found.holders.length)} more hold it.`) : null,
    !found.holders.length && found.type !== "queue" ? el("p", {}, found.type === "election" ? "There is no leader." : "It is free.") : null,
    found.line.length ? [el("h4", {}, `In line: ${formatNumber(found.waiting)}`), renderTable([...keyHeading, "Client", "Waits for"], found.line.map(each => [...keyCell(each), who(each), age(each)]), "stack")] : null,
  ].flat().filter(Boolean);
}

function renderQueue(found) {
  const list = (title, heads, some, cells) => (some.length ? [el("h4", {}, title), renderTable(["Item", ...heads], some.map(each => [renderValue(each), ...cells(each)]), "stack")] : []);
  const age = each => (each.age_ms === null ? null : formatDuration(each.age_ms));
  const tried = each => (each.attempts ? pluralize(each.attempts, "time", "times") : null);
  const idle = found.line.length ? `, and ${pluralize(found.waiting, "worker waits", "workers wait")} for one` : "";
  return [
    el("p", {}, `${pluralize(found.items, "item waits", "items wait")}${idle}.`),
    ...renderHoldersAndWaiters({ ...found, holders: found.taken.length ? [] : found.holders, line: [] }),
    ...list("Taken", ["By", "For", "Tried", ""], found.taken, each => [each.name || `Session ${each.session}`, age(each), tried(each), endSessionButton("Release…", each.session, each.name)]),
    ...list("Next", ["Waits for", "Due", "Tried"], found.next, each => [age(each), each.delay_ms ? `In ${formatDuration(each.delay_ms)}` : "Now", tried(each)]),
    ...list("Set aside: failed too often", ["Tried", "Last error"], found.dead, each => [tried(each), each.why])];
}

function renderResourceContent(found) {
  if ("entries" in found) {
    if (!found.entries.length) return [el("p", { class: "soft" }, selection.prefix ? "No key has that prefix." : "It is empty.")];
    return [renderTable(["Key", "Value"], found.entries.map(each => [el("code", {}, each.key), renderValue(each)])), renderPager(found, found.entries.length)];
  }
  if ("members" in found) {
    if (!found.members.length) return [el("p", { class: "soft" }, selection.prefix ? "No member has that prefix." : "It is empty.")];
    return [renderTable(["Member"], found.members.map(each => [el("code", {}, each)])), renderPager(found, found.members.length)];
  }
  if ("value" in found) return [found.value === null ? el("p", { class: "soft" }, "No value is set.") : renderValue(found.value)];
  if ("number" in found) return [el("p", { class: "big" }, formatNumber(found.number))];
  if ("listeners" in found) return [el("p", {}, `${pluralize(found.listeners, "listener", "listeners")}. Published messages are not stored.`)];
  if ("used_bytes" in found) return [el("p", {}, `${pluralize(found.size, "entry uses", "entries use")} ${formatBytes(found.used_bytes)} of ${formatBytes(found.limit_bytes)}. ${pluralize(found.dropped, "entry was", "entries were")} evicted to make room.`)];
  if ("items" in found) return renderQueue(found);
  if ("holders" in found) return renderHoldersAndWaiters(found);
  return [el("p", { class: "soft" }, "This is a custom state machine. ", el("code", {}, "copycat inspect"), " shows its state.")];
}

function renderResourceHeader(found) {
  const search = "after" in found ? el("input", {
    type: "search", "data-id": "search", placeholder: "Keys that begin with", "aria-label": "Keys that begin with", autocomplete: "off", spellcheck: "false", value: selection.prefix,
    input: event => { Object.assign(selection, { prefix: event.target.value, pages: [FIRST_PAGE] }); scheduleRefresh(showResource, 150); },
  }) : null;
  const kind = el("span", { class: "soft" }, ` ${capitalize(found.type)}`);
  return [el("div", { class: "head" }, el("h3", {}, found.path, kind), search), el("div", { id: "content" })];
}

async function showResource() {
  if (selection.path === null) return updateIfChanged($("resource"), null, () => []);
  const { path, prefix, pages } = selection, page = pages.at(-1);
  let found;
  try {
    found = await fetchJson("resource.json", { path, prefix, after: page.after });
  } catch (error) {
    if (!(error instanceof RequestError)) throw error;
    if (path === selection.path) updateIfChanged($("resource"), { path, why: error.message }, data => [el("h3", {}, data.path), el("p", { class: "soft" }, data.why)]);
    return;
  }
  if (path !== selection.path || prefix !== selection.prefix || page !== selection.pages.at(-1)) return;
  if ((found.entries ?? found.members)?.length === 0 && pages.length > 1) {  // this page's entries were deleted
    pages.pop();
    return scheduleRefresh(showResource);
  }
  updateIfChanged($("resource"), { path, type: found.type }, () => renderResourceHeader(found));
  updateIfChanged($("content"), { found, prefix, actions: [...allowedActions], ending: [...endingSessions] }, () => renderResourceContent(found).filter(Boolean));
}

// -- sessions ---------------------------------------------------------------------------------------------------------

const sessionPaging = { cursors: [0] };

function renderSessions(found) {
  if (!found.sessions.length) return el("p", { class: "soft" }, found.name ? "No client name matches." : "No client has a session.");
  const lastContact = each => (each.silent_ms === undefined ? null : each.silent_ms < 1000 ? "Just now" : `${formatDuration(each.silent_ms)} ago`);
  const rows = found.sessions.map(each => [el("b", {}, each.name || `Session ${each.id}`), each.member, lastContact(each), each.holds?.join(", "), endSessionButton("End…", each.id, each.name, each.timeout_ms)]);
  const turn = change => () => { change(); scheduleRefresh(showSessions); };
  const { cursors } = sessionPaging;
  return [renderTable(["Client", "Connected to", "Heard", "Holds", ""], rows, "stack aside"),
    found.more || cursors.length > 1 ? el("div", { class: "pager" },
      el("button", { "data-id": "back", disabled: cursors.length > 1 ? null : "", click: turn(() => cursors.pop()) }, "Back"),
      el("button", { "data-id": "next", disabled: found.more ? null : "", click: turn(() => cursors.push(found.sessions[found.sessions.length - 1].id)) }, "Next")) : null].filter(Boolean);
}

async function showSessions() {
  const name = $("name").value;
  const found = await fetchJson("sessions.json", { name, after: sessionPaging.cursors[sessionPaging.cursors.length - 1] });
  if (name !== $("name").value) return;
  if (!found.sessions.length && sessionPaging.cursors.length > 1) {  // this page's sessions have ended
    sessionPaging.cursors.pop();
    return scheduleRefresh(showSessions);
  }
  updateIfChanged($("session-list"), { ...found, name, actions: [...allowedActions], ending: [...endingSessions] }, renderSessions);
}

// -- periodic refresh -------------------------------------------------------------------------------------------------

const refreshTimers = new Map();
const LIST_ELEMENT_IDS = new Map([[showResources, "resource-list"], [showSessions, "session-list"], [showJobs, "job-list"]]);
const REFRESH_SECONDS = new Map([[showCluster, 2], [showResources, 5], [showResource, 3], [showSessions, 5], [showJobs, 5], [showWaits, 10]]);

async function runRefresh(refresh) {
  refreshTimers.delete(refresh);
  try {
    if (!document.hidden) await refresh();
    if (refresh === showCluster) document.body.classList.remove("stale");
  } catch (error) {
    if (!(error instanceof RequestError)) showScriptError(error);
    else if (refresh === showCluster) showUnreachable(error);
    else if (error.isHttpError && LIST_ELEMENT_IDS.has(refresh)) updateIfChanged($(LIST_ELEMENT_IDS.get(refresh)), error.message, why => el("p", { class: "soft" }, withFullStop(why)));
  } finally {
    if (!refreshTimers.has(refresh)) scheduleRefresh(refresh, REFRESH_SECONDS.get(refresh) * 1000);  // unless already rescheduled
  }
}

function scheduleRefresh(refresh, ms = 0) {
  clearTimeout(refreshTimers.get(refresh));
  refreshTimers.set(refresh, setTimeout(runRefresh, ms, refresh));
}

function showUnreachable(error) {
  document.body.classList.add("stale");
  const todo = "The page shows its last response. Check whether this member is running, and open another member's console.";
  updateIfChanged($("state"), { problems: [{ title: "This member does not answer", text: error.message, todo, stops_writes: true }] }, renderHeadline);
}

$("path").addEventListener("input", () => scheduleRefresh(showResources, 150));
$("name").addEventListener("input", () => { sessionPaging.cursors = [0]; scheduleRefresh(showSessions, 150); });
$("resource-list").addEventListener("keydown", event => {
  const step = { ArrowDown: "nextElementSibling", ArrowUp: "previousElementSibling" }[event.key];
  if (!step || !event.target.matches("button")) return;
  event.preventDefault();
  event.target[step]?.focus();
});
$("ask-no").addEventListener("click", () => $("ask").close());
document.addEventListener("visibilitychange", () => { if (!document.hidden) REFRESH_SECONDS.forEach((_, refresh) => scheduleRefresh(refresh)); });
fetchJson("actions.json").then(names => names.forEach(name => allowedActions.add(name)), () => {}).then(() => REFRESH_SECONDS.forEach((_, refresh) => scheduleRefresh(refresh)));
