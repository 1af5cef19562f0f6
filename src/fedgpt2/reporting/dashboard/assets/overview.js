// The first page: whether the model learns, who helps, and where time and bytes go.

import { LossChart, RatingChart, ratingTitle } from "./charts.js";
import { count, fixed, h, many, percent, roughly, seconds, short, volume } from "./dom.js";
import { helpersTile, lossTile } from "./figures.js";
import { Invitation, Miners, audited } from "./miners.js";
import { STATIC } from "./run.js";
import { Sites } from "./sites.js";

const RECENT = 10; // rounds over which times and bytes are averaged, as the speed is
const SAMPLES = 5; // texts shown: the first one, and the newest
const CHARTED = 6; // miners in the chart of ratings

const mean = (values) => (values.length ? values.reduce((sum, value) => sum + value, 0) / values.length : null);

/** What the operator can do while the run waits, or once it has ended. */
class Next {
  constructor() {
    this.element = h("p", { class: "full why", id: "next", hidden: true });
  }

  update({ data }) {
    const { status, present, advice, end } = data.standing;
    const there = present.map((hotkey) => data.names[hotkey] || short(hotkey)).sort().join(", ");
    const sentences = [
      status === "waiting" && there && !data.sites.length && `Here so far: ${there}.`,
      advice && `The run waits; ${advice}.`,
      end?.model && !STATIC && `The model is in ${end.model}.`,
    ];
    this.element.textContent = sentences.filter(Boolean).join(" ");
    this.element.hidden = !this.element.textContent;
  }
}

/** The most important numbers, in large type. */
class Tiles {
  constructor() {
    this.element = h("dl", { class: "tiles" });
  }

  update({ data, over }) {
    const recent = data.rounds.slice(-RECENT);
    const last = recent.at(-1);
    const computing = mean(recent.map((row) => row.computing).filter((share) => share !== null));
    const { tokens, epochs, speed, throughput } = data.pace;
    const { status, end } = data.standing;
    const left = over || status !== "training" ? 0 : data.pace.seconds_left;
    const until = data.start.rounds ? `of ${data.start.rounds}` : data.start.tokens ? `until ${count(data.pace.length)} tokens` : end ? status : data.start.seconds ? `for ${seconds(data.start.seconds)}` : data.start.stops_early ? "until it stops learning" : data.start.model ? "until it is stopped" : "";
    const transfers = data.sites.length ? "the rest is transfers, waiting and the step" : "when streaming, also during transfers";
    const otherwise = last?.direct ? "the rest is evaluating and saving" : transfers;
    const tiles = [
      lossTile(data),
      ["Round", last ? String(last.round) : "–", left ? `${until}; ${seconds(left)} left` : until],
      helpersTile(data),
      ["Tokens per second", speed ? count(speed) : "–", `${count(tokens)} tokens so far${epochs >= 0.01 ? `, ${fixed(epochs, 2)} epochs` : ""}`],
      [data.start.among_friends ? "Machines compute" : "Miners compute", computing === null ? "–" : percent(computing), `of the time; ${otherwise}`],
    ];
    if (last && (left || throughput)) {
      const spent = data.rounds.reduce((sum, row) => sum + row.seconds, 0);
      const about = throughput ? `the group has ${fixed(throughput, 1)} times the tokens a second of one machine` : `${seconds(spent)} so far`;
      tiles.push([left ? "Whole run" : "Time trained", `≈ ${roughly(spent + (left ?? 0))}`, about]);
    }
    this.element.replaceChildren(...tiles.map(([name, value, about]) =>
      h("div", {}, h("dt", {}, name), h("dd", {}, h("strong", {}, value), h("small", {}, about)))));
  }
}

const PHASES = {
  snapshot: "encode the weights", send: "send the weights", wait: "wait for gradients", receive: "receive gradients",
  admit: "check gradients", rank: "rank miners", aggregate: "aggregate", gate: "test the step", step: "take the step",
  evaluate: "evaluate", checkpoint: "save", rank_wait: "wait for the last ranking", checkpoint_wait: "wait for the last checkpoint",
};
const DIRECT_PHASES = { ...PHASES, wait: "train", snapshot: "hash the weights" };
const FRIENDS_PHASES = { ...PHASES, rank: "check the work", aggregate: "combine gradients", rank_wait: "wait for the last check" };

/** Where the time and the bytes of a round go. */
class Costs {
  constructor() {
    this.bars = h("ul", { class: "bars" });
    this.note = h("p", { class: "note" });
    this.element = h("section", { "aria-labelledby": "time-title" }, h("h2", { id: "time-title" }, "Time of a round"), this.bars, this.note);
  }

  update({ data }) {
    const direct = data.rounds.at(-1)?.direct;
    const recent = data.rounds.slice(-RECENT).filter((row) => row.direct === direct);
    const words = direct ? DIRECT_PHASES : data.start.among_friends ? FRIENDS_PHASES : PHASES;
    const times = data.phases.map((name, i) => [words[name] ?? name, mean(recent.map((row) => row.phases[i])) ?? 0]);
    const longest = Math.max(...times.map(([, time]) => time), 1e-9);
    const shown = times.filter(([, time]) => time >= longest / 200).sort((a, b) => b[1] - a[1]);
    this.bars.replaceChildren(...shown.map(([name, time]) => {
      const bar = h("span", { class: "fill" });
      bar.style.width = `${(100 * time) / longest}%`;
      return h("li", {}, h("span", {}, name), h("span", { class: "value" }, seconds(time)), h("span", { class: "track" }, bar));
    }));
    const [down, up] = ["bytes_down", "bytes_up"].map((name) => mean(recent.map((row) => row[name])) ?? 0);
    const together = data.sites.length ? "All sites together" : "Checking, evaluating and saving may overlap the next round. All miners together";
    const traffic = direct ? "" : ` ${together} receive ${volume(down)} and send ${volume(up)} a round.`;
    this.note.textContent = recent.length
      ? `A round takes ${seconds(mean(recent.map((row) => row.seconds)))} (mean of ${many(recent.length, "round")}).${traffic}`
      : "";
  }
}

/** The ratings of the best miners and of the last one over time. */
class Ratings {
  constructor() {
    this.chart = new RatingChart("Ratings of miners by round");
    this.title = h("h2", { id: "ratings-title" });
    this.element = h("section", { class: STATIC ? "full" : "wide", "aria-labelledby": "ratings-title" }, this.title, this.chart.element);
    this.element.hidden = true;
    this.drawn = "";
  }

  async update(run) {
    if (run.calm()) {
      this.element.hidden = true;
      this.drawn = "";
      return;
    }
    const ranked = [...run.miners.values()].filter((row) => row.rank !== null).sort((a, b) => a.rank - b.rank);
    const shown = ranked.length > CHARTED ? [...ranked.slice(0, CHARTED - 1), ranked.at(-1)] : ranked;
    shown.sort((a, b) => (a.hotkey < b.hotkey ? -1 : 1)); // so that a miner keeps its colour when ranks change
    const state = [run.data.rounds.at(-1)?.round, ...shown.map((row) => run.name(row))].join();
    const percent = shown.every((row) => row.percent);
    if ((percent && !audited(ranked)) || state === this.drawn) return;
    this.drawn = state;
    const found = await run.fetchRatings(shown.map((row) => row.hotkey));
    this.title.textContent = ratingTitle(percent);
    this.element.hidden = run.calm(); // a later round may have come meanwhile
    this.chart.update(shown.map((row) => [run.name(row), found[row.hotkey]]), percent);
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
    this.invitation = STATIC ? null : new Invitation();
    this.parts = [new Next(), new Tiles(), new LossChart(), new Costs(), new Sites(), new Miners(), new Ratings(), new Samples(), new Notices()];
    this.element = h("div", { class: "grid" }, h("h1", { class: "hidden" }, "The run"), this.parts.map((part) => part.element));
    if (this.invitation) this.parts.find((part) => part instanceof Miners).element.before(this.invitation.element);
  }

  update(run) {
    this.invitation?.update(run); // links change without an event of the run
    if (run.version === this.version) return;
    this.version = run.version;
    for (const part of this.parts) part.update(run);
  }
}
