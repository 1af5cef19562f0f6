// The table of a run's sites, which takes the place of the miners'.

import { fixed, h, percent, short, volume } from "./dom.js";
import { declared } from "./figures.js";
import { isolated } from "./miners.js";

const HEADS = [["Site"], ["Size"], ["Validation loss"], ["Total received, sent", "extra"]];

/** Each site with the size that it has declared, and its loss on its own rows. */
export class Sites {
  constructor() {
    this.body = h("tbody");
    this.heads = HEADS.map(([label, name]) => h("th", { scope: "col", class: name }, label));
    this.element = h(
      "section", { class: "full", "aria-labelledby": "sites-title", hidden: true },
      h("h2", { id: "sites-title" }, "Sites"),
      h("table", { class: "sites" }, h("thead", {}, h("tr", {}, this.heads)), this.body),
      this.note = h("p", { class: "note" }));
  }

  update(run) {
    const { site_units: units, protected_epochs: isProtected } = run.data.start;
    this.element.hidden = !run.data.sites.length;
    this.heads[1].textContent = units[0].toUpperCase() + units.slice(1);
    this.note.textContent = isProtected
      ? `Each site adds noise to the number of its ${units}, and keeps its loss to itself.`
      : "Each site declares its size, and measures the loss on rows of its own that it holds out. Nobody checks either.";
    this.body.replaceChildren(...run.data.sites.map((site) => line(run, site)));
  }
}

function line(run, site) {
  const key = short(site.hotkey);
  const name = run.data.names[site.hotkey] || key;
  const { awaited, present } = run.data.standing;
  const state = awaited.includes(site.hotkey) ? "awaited" : present && !present.includes(site.hotkey) ? "not connected" : null;
  const { bytes_down: down = 0, bytes_up: up = 0 } = run.miners.get(site.hotkey) ?? {};
  const [loss, note] = lossOf(site);
  return h(
    "tr", {},
    h("th", { scope: "row", class: "who" }, isolated(name), name === key ? null : h("small", {}, key),
      state && run.connected ? h("small", { class: "status warn" }, state) : null),
    h("td", {}, h("strong", { class: "number" }, declared(run.data.start, site.sequences)), h("small", {}, `${percent(site.share)} of all`)),
    h("td", {}, h("strong", { class: "number" }, loss), h("small", {}, note)),
    h("td", { class: "extra number" }, `${volume(down)}, ${volume(up)}`));
}

/** A site's latest validation loss, and a note on when it was measured. */
function lossOf({ only_trains: onlyTrains, keeps_losses: keepsLosses, initial_loss: initial, loss, evaluated }) {
  if (keepsLosses) return ["–", "it stays at home"];
  if (onlyTrains) return ["–", "it holds no rows out, and only trains"];
  if (loss === null) return [fixed(initial, 3), initial === null ? "not known yet" : "when it joined"];
  const before = initial === null ? "" : `; ${fixed(initial, 3)} when it joined`;
  return [fixed(loss, 3), `after round ${evaluated}${before}`];
}
