// The page of one miner: what it did in its last rounds, and what it was paid for.

import { RatingChart, ratingTitle } from "./charts.js";
import { count, fixed, h, many, percent, seconds, short, volume } from "./dom.js";
import { ranks } from "./figures.js";
import { audited, credit, creditTitle, isolated } from "./miners.js";
import { judged } from "./run.js";

const CULPRITS = { MINER: "the miner", VALIDATOR: "the validator", NETWORK: "the network" };

export class MinerPage {
  constructor(hotkey) {
    this.hotkey = hotkey;
    this.title = `Miner ${short(hotkey)}`;
    this.at = 0;
    this.chart = new RatingChart("Rating of this miner by round");
    this.facts = h("dl", { class: "tiles" });
    this.why = h("p", { class: "why" });
    this.failures = h("div", {});
    this.body = h("tbody");
    const heads = ["Round", "Result", "Loss it reported", "Computed in", "Rating", "Pay", "Weight in the aggregate"];
    this.element = h(
      "div", { class: "grid" },
      h("div", { class: "full" }, this.name = h("h1", {}, "Miner"), this.key = h("p", { class: "key" }, hotkey), this.why),
      this.facts,
      h("section", { class: "wide", "aria-labelledby": "rating-title" }, this.rating = h("h2", { id: "rating-title" }, "Rating"), this.chart.element),
      h("section", { "aria-labelledby": "failures-title" }, h("h2", { id: "failures-title" }, "Refused and failed"), this.failures),
      h("section", { class: "full", "aria-labelledby": "receipts-title" },
        h("h2", { id: "receipts-title" }, "Last rounds"),
        h("p", { class: "note" }, "Newest first. After each round, the miner gets a signed receipt with its result, rating and pay."),
        h("div", { class: "scroll", tabindex: "0", role: "region", "aria-labelledby": "receipts-title" },
          h("table", {}, h("thead", {}, h("tr", {}, heads.map((head) => h("th", { scope: "col" }, head)))), this.body))));
  }

  async update(run) {
    const miner = run.miners.get(this.hotkey);
    if (!miner) {
      this.why.textContent = "This run has no miner with this hotkey.";
      return;
    }
    const status = run.status(miner);
    this.why.textContent = `In round ${miner.round}: ${run.words(miner)}.${status ? ` Status: ${status}.` : ""}`;
    this.name.replaceChildren("Miner ", isolated(run.name(miner)));
    this.key.textContent = [...new Set([miner.hotkey, miner.axon])].join(" at ");
    if (miner.round === this.at) return;
    this.at = miner.round;
    this.rating.textContent = ratingTitle(miner.percent);
    const verified = audited([...run.miners.values()]);
    this.rating.parentNode.hidden = miner.percent && !verified; // without audits, there is no estimate
    const tiles = [
      [creditTitle(verified), count(credit(miner, verified)), "since round 1"],
      ["Rank", String(ranks([...run.miners.values()]).get(miner.hotkey) ?? "–"), `of ${many(run.miners.size, "miner")}, by recent work`],
      ["Pay", miner.pay === null ? "–" : percent(miner.pay), miner.pay_sentence ?? "share of the payout"],
      ["Admitted", String(miner.admitted), `${miner.refused} refused, ${miner.failed} failed`],
      ["Transferred", volume(miner.bytes_down), `received; ${volume(miner.bytes_up)} sent`],
    ];
    this.facts.replaceChildren(...tiles.map(([name, value, about]) =>
      h("div", {}, h("dt", {}, name), h("dd", {}, h("strong", {}, value), h("small", {}, about)))));
    const { series, rounds } = await run.fetchMiner(this.hotkey);
    this.chart.update([[miner.percent ? "share of its assigned tokens" : "rating", series]], miner.percent);
    this.body.replaceChildren(...rounds.map((row) => receipt(run, row)));
    this.failures.replaceChildren(...failures(run, rounds));
  }
}

function receipt(run, { round, applied, record }) {
  const words = run.words({ ...record, detail: record.detail ?? null });
  const own = record.committed !== null && record.sent !== null ? seconds(record.committed - record.sent) : "–";
  return h(
    "tr", {},
    h("th", { scope: "row" }, String(round)),
    h("td", {}, h("span", { class: `status ${judged(record)}` }, record.status),
      h("small", {}, applied || record.status !== "admitted" ? words : "admitted, but the round had no step")),
    h("td", { class: "number" }, fixed(record.claimed_loss, 3)),
    h("td", { class: "number" }, own),
    h("td", { class: "number" }, record.rating === null ? "–" : `${fixed(record.rating, 2)} ± ${fixed(record.sigma, 2)}`),
    h("td", { class: "number" }, record.pay === null ? "–" : percent(record.pay)),
    h("td", { class: "number" }, percent(record.weight)));
}

/** Count the failures by reason, with who is at fault and what helps. */
function failures(run, rounds) {
  const found = new Map();
  for (const { record } of rounds) {
    if (record.status !== "admitted") found.set(record.reason, [record, (found.get(record.reason)?.[1] ?? 0) + 1]);
  }
  if (!found.size) return [h("p", { class: "note" }, "None in the last rounds.")];
  return [h("ul", { class: "plain" }, [...found].map(([reason, [record, times]]) => {
    const { meaning, remedy } = run.reasons[reason] ?? { meaning: reason, remedy: "" };
    return h("li", {}, h("b", {}, `${times} × ${meaning}`), h("small", {}, `At fault: ${CULPRITS[record.fault] ?? "unknown"}. What helps: ${remedy}.`));
  }))];
}
