// Asks the search of a built site, as its pages do, but without a browser: node search.js SITE QUERY...
// Prints a JSON object: by query, the addresses of what is found, the best first.
const fs = require("node:fs");
const path = require("node:path");

const [site, ...queries] = process.argv.slice(2);
const scripts = path.join(site, "assets", "javascripts", "workers");
const script = fs.readdirSync(scripts).find((name) => /^search\..*\.js$/.test(name));
const SETUP = 0, QUERY = 2;

// What the script expects of a worker, which answers each message by one.
let answer;
globalThis.self = globalThis;
self.postMessage = (message) => answer(message);
(0, eval)(fs.readFileSync(path.join(scripts, script), "utf8"));

function ask(type, data) {
  return new Promise((resolve) => {
    answer = resolve;
    self.onmessage({ data: { type, data } });
  });
}

async function main() {
  const index = JSON.parse(fs.readFileSync(path.join(site, "search.json"), "utf8"));
  await ask(SETUP, index);
  const found = {};
  for (const input of queries) {
    const { data } = await ask(QUERY, { input, filter: { input: [], aggregation: { input: [] } } });
    found[input] = data.items.map((item) => index.items[item.id].location);
  }
  console.log(JSON.stringify(found));
}

main();
