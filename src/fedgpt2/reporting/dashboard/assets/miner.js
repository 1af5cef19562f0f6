// The page of one miner: what it did in its last rounds, and what it was paid for.

import { RatingChart, ratingTitle } from "./charts.js";
import { count, fixed, h, many, percent, seconds, short, unbroken, volume } from "./dom.js";
import { ranks } from "./figures.js";
import { audited, credit, creditTitle, isolated } from "./miners.js";
import { judged, result } from "./run.js";

const HEADS = ["Round", "Result", "Loss it reported", "Computed in", "Rating", "Pay", "Weight in the aggregate"];
const CALM_COLUMNS = 4; // the first ones, which a friend's page has unless something is wrong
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
    this.heads = h("tr");
    this.element = h(
      "div", { class: "grid" },
      h("div", { class: "full" }, this.name = h("h1", {}, "Miner"), this.key = h("p", { class: "key" }, hotkey), this.why),
      this.facts,
      this.lost = h("p", { class: "full note", hidden: true }),
      h("section", { class: "wide", "aria-labelledby": "rating-title" }, this.rating = h("h2", { id: "rating-title" }, "Rating"), this.chart.element),
      h("section", { "aria-labelledby": "failures-title" }, h("h2", { id: "failures-title" }, "Refused and failed"), this.failures),
      h("section", { class: "full", "aria-labelledby": "receipts-title" },
        h("h2", { id: "receipts-title" }, "Last rounds"),
        this.note = h("p", { class: "note" }),
        h("div", { class: "scroll", tabindex: "0", role: "region", "aria-labelledby": "receipts-title" },
          h("table", {}, h("thead", {}, this.heads), this.body))));
    this.sections = [...this.element.querySelectorAll("section")]; // they are empty until the miner's rounds are fetched
    for (const section of this.sections) section.hidden = true;
  }

  async update(run) {
    const miner = run.miners.get(this.hotkey);
    if (!miner) {
      this.why.textContent = run.data.complete ? "This run has no miner with this hotkey." : "";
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
    const calm = run.calm(miner);
    this.note.textContent = calm ? "Newest first." : "Newest first. After each round, the miner gets a signed receipt with its result, rating and pay.";
    const columns = calm ? CALM_COLUMNS : HEADS.length;
    this.heads.replaceChildren(...HEADS.slice(0, columns).map((head) => h("th", { scope: "col" }, head)));
    const standing = [
      ["Rank", String(ranks([...run.miners.values()]).get(miner.hotkey) ?? "–"), `of ${many(run.miners.size, "miner")}, by recent work`],
      ["Pay", miner.pay === null ? "–" : percent(miner.pay), miner.pay_sentence ?? "share of the payout"],
      ["Admitted", String(miner.admitted), `${miner.refused} refused, ${miner.failed} failed`],
    ];
    const tiles = [
      [creditTitle(verified, calm), count(credit(miner, verified)), "since round 1"],
      ...(calm ? [["Rounds", String(miner.admitted), `${miner.refused + miner.failed} missed`]] : standing),
      ["Transferred", volume(miner.bytes_down), `received; ${volume(miner.bytes_up)} sent`],
    ];
    this.facts.replaceChildren(...tiles.map(([name, value, about]) =>
      h("div", {}, h("dt", {}, name), h("dd", {}, h("strong", {}, value), h("small", {}, about)))));
    const found = await run.fetchMiner(this.hotkey);
    this.lost.hidden = Boolean(found);
    if (!found) {
      this.at = 0;
      const advice = "The run's program has ended. To see this miner's rounds, open the run with ";
      this.lost.replaceChildren(advice, h("code", {}, unbroken("fedgpt2 dashboard --run.dir")), " and its folder.");
      return;
    }
    for (const section of this.sections) section.hidden = false;
    this.rating.parentNode.hidden = calm || (miner.percent && !verified); // without audits, there is no estimate
    const { series, rounds } = found;
    this.chart.update([[miner.percent ? "share of its assigned tokens" : "rating", series]], miner.percent);
    this.body.replaceChildren(...rounds.map((row) => h("tr", {}, receipt(run, row, calm).slice(0, columns))));
    this.failures.replaceChildren(...failures(run, rounds));
  }
}

/** The cells of a round's row. */
function receipt(run, { round, applied, record }, calm) {
  const words = run.words({ ...record, detail: record.detail ?? null }, calm && record.weight > 0);
  const own = record.committed !== null && record.sent !== null ? seconds(record.committed - record.sent) : "–";
  return [
    h("th", { scope: "row" }, String(round)),
    h("td", {}, h("span", { class: `status ${judged(record, calm)}` }, result(record, calm)),
      h("small", {}, applied || record.status !== "admitted" ? words : "admitted, but the round had no step")),
    h("td", { class: "number" }, fixed(record.claimed_loss, 3)),
    h("td", { class: "number" }, own),
    h("td", { class: "number" }, record.rating === null ? "–" : `${fixed(record.rating, 2)} ± ${fixed(record.sigma, 2)}`),
    h("td", { class: "number" }, record.pay === null ? "–" : percent(record.pay)),
    h("td", { class: "number" }, percent(record.weight)),
  ];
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
