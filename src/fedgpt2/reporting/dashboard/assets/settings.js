// All settings of the run.

import { h, unbroken } from "./dom.js";

export class SettingsPage {
  title = "Settings";

  constructor() {
    this.list = h("div", { class: "grid full" });
    this.chosen = h("section", { class: "full", "aria-labelledby": "chosen-title", hidden: true },
      h("h2", { id: "chosen-title" }, "What the run has chosen"), h("ul", { class: "plain" }));
    this.element = h("div", { class: "grid" }, h("h1", { class: "full" }, "Settings of the run"), this.chosen, this.list);
  }

  update({ settings, details }) {
    if (settings === this.shown) return; // they change only with a restart
    this.shown = settings;
    this.chosen.hidden = !details.length;
    this.chosen.lastChild.replaceChildren(...details.map((line) => h("li", {}, unbroken(line))));
    const [groups, single] = [true, false].map((group) =>
      Object.entries(settings).filter(([, value]) => (value !== null && typeof value === "object" && !Array.isArray(value)) === group));
    this.list.replaceChildren(...[["run", Object.fromEntries(single)], ...groups].map(([name, values], i) =>
      h("section", { "aria-labelledby": `group-${i}` }, h("h2", { id: `group-${i}` }, i ? name : "General"),
        h("dl", { class: "settings" }, Object.entries(values).map(([key, value]) =>
          h("div", {}, h("dt", {}, flag(i ? `${name}.${key}` : key)), h("dd", {}, text(value))))))));
  }
}

function flag(key) {
  return key === "axons.addresses" ? "--axons" : `--${key}`;
}

function text(value) {
  if (Array.isArray(value)) return value.join(" ") || "–";
  return value === "" ? "–" : String(value);
}
