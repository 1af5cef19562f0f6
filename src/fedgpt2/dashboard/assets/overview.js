// The first page: whether the model learns, who helps, and where time and bytes go.

import { LossChart, RatingChart } from "./charts.js";
import { count, fixed, h, many, percent, seconds, short, volume } from "./dom.js";
import { fetchJson, judged } from "./run.js";

const RECENT = 20; // rounds over which times and bytes are averaged
const SHOWN = 50; // miners listed at a time
const SAMPLES = 5; // texts shown: the first one, and the newest
const CHARTED = 6; // miners in the chart of ratings

const mean = (values) => (values.length ? values.reduce((sum, value) => sum + value, 0) / values.length : null);

/** The most important numbers, in large type. */
class Tiles {
  constructor() {
    this.element = h("dl", { class: "tiles" });
  }

  update({ data, miners }) {
    const recent = data.rounds.slice(-RECENT);
    const last = recent.at(-1);
    const loss = data.rounds.findLast((row) => row.val_loss !== null)?.val_loss ?? data.initial_loss;
    const unigram = data.start.unigram_loss;
    const below = loss && unigram ? `${fixed(Math.abs(unigram - loss), 2)} ${loss < unigram ? "below" : "above"} a unigram model` : "nats per token";
    const total = recent.reduce((sum, row) => sum + row.seconds, 0);
    const tokens = recent.reduce((sum, row) => sum + row.tokens, 0);
    const computing = mean(recent.map((row) => row.computing).filter((share) => share !== null));
    const trained = data.rounds.reduce((sum, row) => sum + row.tokens, 0);
    const ends = [[data.start.rounds, last?.round, recent.length], [data.start.tokens, trained, tokens]];
    const left = Math.min(...ends.filter(([end, , lately]) => end && lately).map(([end, done, lately]) => (Math.max(0, end - done) * total) / lately));
    const until = data.start.rounds ? `of ${data.start.rounds}` : data.start.tokens ? `until ${count(data.start.tokens)} tokens` : "until stopped";
    const passes = data.start.text_tokens ? trained / data.start.text_tokens : 0;
    const tiles = [
      ["Held-out loss", fixed(loss, 3), below],
      ["Round", last ? String(last.round) : "–", Number.isFinite(left) && left > 0 && !data.ended ? `${until}; ${seconds(left)} left` : until],
      ["Miners", last ? `${last.admitted} of ${last.admitted + last.refused + last.failed}` : "–", last ? `admitted${last.f ? `; ${last.f} of them may be hostile` : ""}` : "none has answered yet"],
      ["Tokens per second", total ? count(tokens / total) : "–", `${count(trained)} tokens so far${passes >= 0.01 ? `, ${fixed(passes, 2)} passes over the text` : ""}`],
      ["Miners compute", computing === null ? "–" : percent(computing), "of the time; the rest are transfers and waiting"],
    ];
    if (last?.forecast) {
      const [together, alone] = last.forecast;
      tiles.push(["Whole run, estimated", seconds(together), `the fastest miner alone: ${seconds(alone)} for the same loss`]);
    }
    this.element.replaceChildren(...tiles.map(([name, value, about]) =>
      h("div", {}, h("dt", {}, name), h("dd", {}, h("strong", {}, value), h("small", {}, about)))));
  }
}

const PHASES = {
  snapshot: "encode the weights", send: "send the weights", wait: "miners compute", receive: "receive gradients",
  admit: "check gradients", rank: "rank miners", aggregate: "aggregate", gate: "test the step", step: "take the step",
  evaluate: "evaluate", checkpoint: "save", rank_wait: "wait for the last ranking", checkpoint_wait: "wait for the last checkpoint",
};

/** Where the time and the bytes of a round go. */
class Costs {
  constructor() {
    this.bars = h("ul", { class: "bars" });
    this.note = h("p", { class: "note" });
    this.element = h("section", { "aria-labelledby": "time-title" }, h("h2", { id: "time-title" }, "Time of a round"), this.bars, this.note);
  }

  update({ data }) {
    const recent = data.rounds.slice(-RECENT);
    const times = data.phases.map((name, i) => [PHASES[name] ?? name, mean(recent.map((row) => row.phases[i])) ?? 0]);
    const longest = Math.max(...times.map(([, time]) => time), 1e-9);
    const shown = times.filter(([, time]) => time >= longest / 200).sort((a, b) => b[1] - a[1]);
    this.bars.replaceChildren(...shown.map(([name, time]) => {
      const bar = h("span", { class: "fill" });
      bar.style.width = `${(100 * time) / longest}%`;
      return h("li", {}, h("span", {}, name), h("span", { class: "value" }, seconds(time)), h("span", { class: "track" }, bar));
    }));
    const [down, up] = ["bytes_down", "bytes_up"].map((name) => mean(recent.map((row) => row[name])) ?? 0);
    this.note.textContent = recent.length
      ? `A round takes ${seconds(mean(recent.map((row) => row.seconds)))} (mean of ${many(recent.length, "round")}). Ranking, evaluating and saving may overlap the next round. All miners together receive ${volume(down)} and send ${volume(up)} a round.`
      : "";
  }
}

const COLUMNS = [
  ["rank", "Rank", (row) => row.rank ?? Infinity],
  ["hotkey", "Miner", (row) => row.axon],
  ["status", "Last result", (row) => row.status],
  ["verified", "Tokens verified", (row) => -(row.verified_tokens ?? 0)],
  ["rating", "Rating", (row) => -(row.rating ?? -Infinity)],
  ["pay", "Pay", (row) => -(row.pay ?? 0)],
  ["weight", "Weight in the step", (row) => -row.weight],
  ["tokens", "Tokens assigned", (row) => -row.tokens],
  ["seconds", "Last answer took", (row) => row.seconds],
  ["bytes", "Received, sent in all", (row) => -(row.bytes_down + row.bytes_up)],
];

/** All miners, with the reason for what happened to them. */
class Miners {
  constructor() {
    this.sorted = "rank";
    this.most = SHOWN;
    this.search = h("input", { type: "search", placeholder: "address, hotkey or reason", oninput: () => this.update(this.run) });
    this.heads = COLUMNS.map(([name, label]) =>
      h("th", { scope: "col", class: name }, h("button", { type: "button", onclick: () => this.sort(name) }, label)));
    this.body = h("tbody");
    this.more = h("button", { type: "button", class: "more", onclick: () => ((this.most += 4 * SHOWN), this.update(this.run)) });
    this.element = h(
      "section", { class: "full", "aria-labelledby": "miners-title" },
      h("div", { class: "bar" }, h("h2", { id: "miners-title" }, "Miners"), h("label", {}, "Find ", this.search)),
      h("div", { class: "scroll", tabindex: "0", role: "region", "aria-labelledby": "miners-title" },
        h("table", {}, h("thead", {}, h("tr", {}, this.heads)), this.body)),
      this.more);
  }

  sort(name) {
    this.sorted = name;
    this.update(this.run);
  }

  update(run) {
    this.run = run;
    COLUMNS.forEach(([name], i) => this.heads[i].setAttribute("aria-sort", name === this.sorted ? "ascending" : "none"));
    const last = run.data.rounds.at(-1)?.round ?? 0;
    const key = COLUMNS.find(([name]) => name === this.sorted)[2];
    const wanted = this.search.value.toLowerCase();
    const found = [...run.miners.values()]
      .map((row) => ({ row, words: run.words(row), status: run.status(row), key: key(row) }))
      .filter(({ row, words, status }) => `${row.axon} ${row.hotkey} ${words} ${status ?? ""}`.toLowerCase().includes(wanted))
      .sort((a, b) => (a.key < b.key ? -1 : a.key > b.key ? 1 : 0));
    const focused = this.body.contains(document.activeElement) && document.activeElement.getAttribute("href");
    this.body.replaceChildren(...found.slice(0, this.most).map(({ row, words, status }) => line(row, words, status, last)), ...absent(run));
    if (focused) this.body.querySelector(`a[href="${focused}"]`)?.focus();
    this.more.hidden = found.length <= this.most;
    this.more.textContent = `Show more of ${many(found.length, "miner")}`;
  }
}

function line(row, words, status, last) {
  const caught = row.status === "admitted" && judged(row) === "bad";
  return h(
    "tr", { class: row.round < last ? "away" : null },
    h("td", { class: "number" }, row.rank === null ? "–" : String(row.rank)),
    h("th", { scope: "row" }, h("a", { href: `#/miner/${row.hotkey}` }, row.axon), h("small", {}, short(row.hotkey))),
    h("td", {}, h("span", { class: `status ${judged(row)}` }, caught ? "not paid" : row.status), h("small", {}, words), !row.unpaid && row.pay_sentence ? h("small", {}, row.pay_sentence) : null, row.round < last ? h("small", {}, `in round ${row.round}`) : null, status ? h("small", {}, status) : null),
    h("td", { class: "number" }, row.verified_tokens === null ? "–" : h("strong", {}, count(row.verified_tokens))),
    h("td", { class: "number" }, row.rating === null ? "–" : `${fixed(row.rating, 1)} ± ${fixed(row.sigma, 1)}`),
    h("td", { class: "number" }, row.pay === null ? "–" : percent(row.pay)),
    h("td", { class: "number" }, percent(row.weight)),
    h("td", { class: "number" }, count(row.tokens)),
    h("td", { class: "number" }, seconds(row.seconds)),
    h("td", { class: "number" }, `${volume(row.bytes_down)}, ${volume(row.bytes_up)}`));
}

/** Rows for the addresses in --axons that never took part. */
function absent({ data, miners }) {
  const known = new Set([...miners.values()].map((row) => row.axon));
  const missing = data.start.axons.filter((axon) => !known.has(axon)).slice(0, SHOWN);
  return missing.map((axon) => h(
    "tr", { class: "away" }, h("td", {}, "–"), h("th", { scope: "row" }, axon),
    h("td", { colspan: COLUMNS.length - 2 }, h("span", { class: "status warn" }, "not here yet"), h("small", {}, "no miner has answered at this address"))));
}

/** The ratings of the best miners and of the last one over time. */
class Ratings {
  constructor() {
    this.chart = new RatingChart("Ratings of miners by round");
    this.element = h("section", { class: "wide", "aria-labelledby": "ratings-title" }, h("h2", { id: "ratings-title" }, "Ratings"), this.chart.element);
    this.element.hidden = true;
    this.series = {};
    this.at = 0;
  }

  async update({ data, miners }) {
    const round = data.rounds.at(-1)?.round ?? 0;
    const ranked = [...miners.values()].filter((row) => row.rank !== null).sort((a, b) => a.rank - b.rank);
    if (!ranked.length || round === this.at) return;
    this.at = round;
    const shown = ranked.length > CHARTED ? [...ranked.slice(0, CHARTED - 1), ranked.at(-1)] : ranked;
    const found = await fetchJson(`ratings?${new URLSearchParams(shown.map((row) => ["miner", row.hotkey]))}`);
    this.element.hidden = false;
    this.chart.update(Object.fromEntries(shown.map((row) => [row.axon, found[row.hotkey]])));
  }
}

/** What the model writes, newest first. */
class Samples {
  constructor() {
    this.list = h("div", {});
    this.element = h("section", { "aria-labelledby": "samples-title" }, h("h2", { id: "samples-title" }, "What the model writes"), this.list);
  }

  update({ data }) {
    const written = data.rounds.filter((row) => row.sample);
    this.element.hidden = !written.length;
    const shown = written.length > SAMPLES ? [written[0], ...written.slice(1 - SAMPLES)] : written;
    this.list.replaceChildren(...shown.reverse().map((row) =>
      h("blockquote", {}, h("small", {}, `after round ${row.round}`), h("p", {}, row.sample))));
  }
}

class Notices {
  constructor() {
    this.list = h("ol", { reversed: true });
    this.element = h("section", { class: "full", "aria-labelledby": "notices-title" }, h("h2", { id: "notices-title" }, "Notices"), this.list);
  }

  update({ data }) {
    this.element.hidden = !data.notices.length;
    this.list.replaceChildren(...data.notices.slice().reverse().map((notice) => h("li", {}, notice)));
  }
}

export class Overview {
  title = "Run";

  constructor() {
    this.parts = [new Tiles(), new LossChart(), new Costs(), new Miners(), new Ratings(), new Samples(), new Notices()];
    this.element = h("div", { class: "grid" }, h("h1", { class: "hidden" }, "The run"), this.parts.map((part) => part.element));
  }

  update(run) {
    if (run.version === this.version) return;
    this.version = run.version;
    for (const part of this.parts) part.update(run);
  }
}
