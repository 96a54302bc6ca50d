"use strict";
// Shows a runbook within the page: Markdown, as far as runbooks use it, as nodes. Links that lead out of them are text.

const SPANS = /`([^`]+)`|\*\*([^*]+)\*\*|\[([^\]]+)\]\(([^)\s]+)\)/g;

// Read at once, for later this member may not answer.
const RUNBOOKS = fetch("runbooks.md").then(answer => (answer.ok ? answer.text() : ""), () => "");

const anchor = heading => heading.toLowerCase().replace(/[^\w -]/g, "").replaceAll(" ", "-");

function spans(text) {
  const nodes = [];
  let end = 0;
  for (const found of text.matchAll(SPANS)) {
    const [whole, code, strong, label, target] = found;
    nodes.push(text.slice(end, found.index));
    if (code) nodes.push(el("code", {}, code));
    else if (strong) nodes.push(el("b", {}, strong));
    else nodes.push(...(target.startsWith("#") ? [runbookLink(target.slice(1), label)] : spans(label)));
    end = found.index + whole.length;
  }
  return [...nodes, text.slice(end)];
}

// Each row is a list under its first cell, because a phone is too narrow for the columns.
function tableRows(block) {
  const [[, ...headings], , ...rows] = block.split("\n").map(line => line.slice(2, -2).split(" | "));
  return rows.flatMap(([first, ...cells]) => [
    el("p", {}, el("b", {}, spans(first))),
    el("ul", {}, cells.map((cell, at) => el("li", {}, [el("i", {}, headings[at]), " – ", ...spans(cell)]))),
  ]);
}

function blocks(markdown) {
  return markdown.trim().split(/\n{2,}/).flatMap(block => {
    if (block.startsWith("|")) return tableRows(block);
    const [list, first] = /^(\d+\.|-) /.exec(block) || [];
    if (block.startsWith("```")) return el("pre", {}, el("code", {}, block.replace(/^```\w*\n|\n```$/g, "")));
    const text = part => spans(part.replace(/\n\s*/g, " "));
    if (list) return el(first === "-" ? "ul" : "ol", {}, block.slice(list.length).split(/\n(?:\d+\.|-) /).map(item => el("li", {}, text(item))));
    return el("p", {}, text(block));
  });
}

function runbookLink(name, label) {
  return el("a", { href: `?${new URLSearchParams({ runbook: name })}`, "data-id": `runbook ${name}`, click: event => { event.preventDefault(); showRunbook(name); } }, label);
}

async function showRunbook(name) {
  const box = $("runbook");
  const parts = (await RUNBOOKS).split(/^## /m).map(part => part.split(/\n([^]*)/));
  const [title, text] = parts.find(([heading]) => anchor(heading) === name) || ["No runbook", `There is none for ${name}.`];
  $("runbook-title").textContent = titled(title.replaceAll("_", " "));
  const isTyped = addresses && text.includes("`copycat ");
  $("runbook-text").replaceChildren(...blocks(text), ...(isTyped ? blocks(`Tell the commands once where the members are and, with TLS, who you are (\`COPYCAT_TLS\`):\n\n\`\`\`\nexport COPYCAT_MEMBERS=${addresses}\n\`\`\``) : []));
  if (!box.open) box.showModal();
  box.scrollTop = 0;
}

$("runbook-close").addEventListener("click", () => $("runbook").close());

// A link that was opened in another tab, or sent to a colleague.
const linked = new URLSearchParams(location.search).get("runbook");
if (linked) showCluster().catch(() => {}).then(() => showRunbook(linked));
