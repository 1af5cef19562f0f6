// Show the page that the address names, and draw it again when the run changes.

import { many, seconds, unbroken } from "./dom.js";
import { MinerPage } from "./miner.js";
import { Overview } from "./overview.js";
import { Run, STATIC } from "./run.js";
import { SettingsPage } from "./settings.js";

/** 130 -> "2 min ago" */
function ago(seconds) {
  const [unit, size] = [["d", 86400], ["h", 3600], ["min", 60]].find(([, size]) => seconds >= size) ?? [];
  return unit ? `${Math.floor(seconds / size)} ${unit} ago` : "just now";
}

const content = document.getElementById("content");
const about = document.getElementById("run");
const state = document.getElementById("state");

let page = null;
let identity = null; // of the data that the page was built for
let waiting = false;

const run = new Run(() => {
  if (waiting) return;
  waiting = true;
  requestAnimationFrame(() => {
    waiting = false;
    draw();
  });
});

function draw() {
  if (!run.data) return;
  if (identity !== run.data.identity) { // another start, or another run
    identity = run.data.identity;
    build();
  }
  drawState();
  page.update(run);
}

/** Leave an element alone if it has this text, so that a selection stays, and no screen reader repeats it. */
function write(element, text) {
  if (element.textContent !== text) element.replaceChildren(...unbroken(text));
}

function drawState() {
  if (!run.data) return;
  const { start, complete, standing, sites } = run.data;
  const ended = Boolean(standing.end);
  const source = sites.length ? many(sites.length, "site") : start.source;
  write(about, [start.model_name || start.model, source, start.run_dir].filter(Boolean).join(" · "));
  const last = run.data.updated ? `; last round ended ${ago(Date.now() / 1000 - run.data.updated)}` : "";
  const { stalled } = run;
  const age = stalled ? `; no round has ended for ${seconds(stalled)}; one usually takes ${seconds(run.data.pace.round_seconds)}` : last;
  const now = complete ? `${standing.state}${age}` : "reading the earlier rounds";
  const text = run.connected || ended ? now : `no connection: the run's program has ended or cannot be reached${age}`;
  write(state, text);
  state.className = ended || STATIC ? "over" : !run.connected ? "lost" : stalled || standing.status === "waiting" ? "stalled" : "live";
  state.dataset.status = standing.status;
}

function build() {
  const [, name, hotkey] = location.hash.split("/");
  page = name === "miner" ? new MinerPage(hotkey) : name === "settings" && !STATIC ? new SettingsPage() : new Overview();
  content.replaceChildren(page.element);
  document.title = `${page.title} – Federated GPT2`;
  for (const link of document.querySelectorAll("nav a")) {
    if (link.hash === `#/${name ?? ""}`) link.setAttribute("aria-current", "page");
    else link.removeAttribute("aria-current");
  }
}

document.querySelector(".skip").addEventListener("click", (event) => {
  event.preventDefault(); // its address would count as that of a page
  content.focus();
});
addEventListener("hashchange", () => {
  build();
  draw();
  content.focus();
  scrollTo(0, 0);
});
document.querySelector("nav").hidden = STATIC; // a copy has no settings
build();
run.follow();
setInterval(drawState, 1000); // a stall sends no event
setInterval(draw, 30_000); // nor does a new link
