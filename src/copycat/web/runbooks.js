"use strict";
// Shows a runbook in a dialog, by converting the subset of Markdown that runbooks use to DOM nodes. Links to anything
// other than a runbook become plain text.

const INLINE_MARKUP = /`([^`]+)`|\*\*([^*]+)\*\*|\[([^\]]+)\]\(([^)\s]+)\)/g;

// Fetch the runbooks on page load, because the member may be down by the time they are needed.
const RUNBOOKS = fetch("runbooks.md").then(response => (response.ok ? response.text() : ""), () => "");

const headingToAnchor = heading => heading.toLowerCase().replace(/[^\w -]/g, "").replaceAll(" ", "-");

function renderInline(text) {
  const nodes = [];
  let end = 0;
  for (const found of text.matchAll(INLINE_MARKUP)) {
    const [whole, code, strong, label, target] = found;
    nodes.push(text.slice(end, found.index));
    if (code) nodes.push(el("code", {}, code));
    else if (strong) nodes.push(el("b", {}, strong));
    else nodes.push(...(target.startsWith("#") ? [runbookLink(target.slice(1), label)] : renderInline(label)));
    end = found.index + whole.length;
  }
  return [...nodes, text.slice(end)];
}

// Renders each table row as a list under its first cell, because a phone is too narrow for the columns.
function renderTableRows(block) {
  const [[, ...headings], , ...rows] = block.split("\n").map(line => line.slice(2, -2).split(" | "));
  return rows.flatMap(([first, ...cells]) => [
    el("p", {}, el("b", {}, renderInline(first))),
    el("ul", {}, cells.map((cell, at) => el("li", {}, [el("i", {}, headings[at]), " – ", ...renderInline(cell)]))),
  ]);
}

function renderBlocks(markdown) {
  return markdown.trim().split(/\n{2,}/).flatMap(block => {
    if (block.startsWith("|")) return renderTableRows(block);
    const [list, first] = /^(\d+\.|-) /.exec(block) || [];
    if (block.startsWith("```")) return el("pre", {}, el("code", {}, block.replace(/^```\w*\n|\n```$/g, "")));
    const text = part => renderInline(part.replace(/\n\s*/g, " "));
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
  const [title, text] = parts.find(([heading]) => headingToAnchor(heading) === name) || ["No runbook", `There is none for ${name}.`];
  $("runbook-title").textContent = capitalize(title.replaceAll("_", " "));
  const showMembersHint = addresses && text.includes("`copycat ");
  $("runbook-text").replaceChildren(...renderBlocks(text), ...(showMembersHint ? renderBlocks(`Tell the commands once where the members are and, with TLS, who you are (\`COPYCAT_TLS\`):\n\n\`\`\`\nexport COPYCAT_MEMBERS=${addresses}\n\`\`\``) : []));
  if (!box.open) box.showModal();
  box.scrollTop = 0;
}

$("runbook-close").addEventListener("click", () => $("runbook").close());

// Open the runbook that the URL names, as when a link was opened in another tab or sent to a colleague.
const linkedRunbook = new URLSearchParams(location.search).get("runbook");
if (linkedRunbook) loaded.then(() => showRunbook(linkedRunbook));
