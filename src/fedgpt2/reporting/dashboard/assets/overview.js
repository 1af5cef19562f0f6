// The first page: whether the model learns, who helps, and where time and bytes go.

import { LossChart, RatingChart, ratingTitle } from "./charts.js";
import { fixed, h, many, percent, roughly, seconds, short, unbroken, volume } from "./dom.js";
import { amountTile, helpersTile, lengthWords, lossTile, ownLossTile, ownPoints } from "./figures.js";
import { Invitation, Miners, audited } from "./miners.js";
import { STATIC, fetchJson } from "./run.js";
import { Sites } from "./sites.js";

const RECENT = 10; // rounds over which times and bytes are averaged, as the speed is
const SAMPLES = 5; // texts shown: the first one, and the newest
const CHARTED = 6; // miners in the chart of ratings

const mean = (values) => (values.length ? values.reduce((sum, value) => sum + value, 0) / values.length : null);

/** What the operator can do while the run waits, or once it has ended. */
class Next {
  constructor() {
    this.element = h("div", { class: "full", id: "next", hidden: true });
  }

  update({ data, connected }) {
    const { status, present, advice, end, export: command, resume } = data.standing;
    const there = (present ?? []).map((hotkey) => data.names[hotkey] || short(hotkey)).sort().join(", ");
    const sentences = [
      connected && status === "waiting" && there && `Connected: ${there}.`,
      connected && advice && `The run waits; ${advice}.`,
      resume && `To go on, repeat the run's command with ${resume}.`,
      end?.model && `The model is in ${end.model}.`,
      command && "To get the model, enter:",
    ].filter(Boolean).join(" ");
    const hint = data.is_partial && "Samples, notices and links are shown only to the run's user, at the address that the program has printed.";
    const shown = [sentences, command, hint].join();
    if (shown === this.shown) return; // keeps the selection
    this.shown = shown;
    this.element.replaceChildren(...[
      sentences && h("p", { class: "why" }, unbroken(sentences)),
      command && h("div", { class: "command" }, h("code", {}, unbroken(command))),
      hint && h("p", { class: "note" }, hint),
    ].filter(Boolean));
    this.element.hidden = !this.element.childElementCount;
  }
}

/** The most important numbers, in large type. */
class Tiles {
  constructor() {
    this.element = h("dl", { class: "tiles" });
  }

  update({ data, training }, own) {
    const recent = data.rounds.slice(-RECENT);
    const last = recent.at(-1);
    const computing = mean(recent.map((row) => row.computing).filter((share) => share !== null));
    const { throughput } = data.pace;
    const left = training ? data.pace.seconds_left : 0;
    const until = lengthWords(data);
    const transfers = data.sites.length ? "the rest is transfers, waiting and the step" : "when streaming, also during transfers";
    const otherwise = last?.direct ? "the rest is evaluating and saving" : transfers;
    const tiles = [
      own.length ? ownLossTile(own) : lossTile(data),
      ["Round", last ? String(last.round) : "–", left ? `${until}; ${seconds(left)} left` : until],
      helpersTile(data),
      amountTile(data),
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
    this.element.hidden = !data.rounds.length;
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
    const traffic = direct ? " It has one or more steps of the optimizer." : ` ${together} receive ${volume(down)} and send ${volume(up)} a round.`;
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
    if ((percent && !audited(ranked)) || state === this.drawn || !run.connected) return;
    this.drawn = state;
    const found = await run.fetchRatings(shown.map((row) => row.hotkey));
    if (!found) {
      this.drawn = "";
      return;
    }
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
    this.list.replaceChildren(...data.notices.slice().reverse().map((notice) => h("li", {}, unbroken(notice))));
  }
}

export class Overview {
  title = "Run";
  own = []; // see `ownPoints`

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
    this.draw(run);
    if (run.data.start.protected_epochs && run.connected && !STATIC) this.fetchOwnLosses(run);
  }

  draw(run) {
    for (const part of this.parts) part.update(run, this.own);
  }

  async fetchOwnLosses(run) {
    const found = await fetchJson("own-losses");
    const own = found ? ownPoints(run.data, found) : this.own;
    if (String(own) === String(this.own)) return;
    this.own = own;
    this.draw(run);
  }
}
