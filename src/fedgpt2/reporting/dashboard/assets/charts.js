// Charts of series over the rounds, drawn by uPlot (uplot.js).

import uPlot from "./uplot.js";
import { h } from "./dom.js";
import { baselines } from "./figures.js";

const colour = (name) => getComputedStyle(document.documentElement).getPropertyValue(`--${name}`).trim();

/** The legend shows a piece of each line, with its dashes. */
const MARKERS = {
  width: (plot, i) => Math.ceil(plot.series[i].width) + 1,
  dash: (plot, i) => (!plot.series[i].dash ? "solid" : plot.series[i].dash[0] > 4 ? "dashed" : "dotted"),
};

/** A chart that fits its place, and follows the light or dark theme. */
class Chart {
  constructor(label) {
    this.place = h("div", { class: "chart", role: "img", "aria-label": label });
    this.plot = null;
    new ResizeObserver(() => this.resize()).observe(this.place);
    matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => this.rebuild());
  }

  resize() {
    const width = this.place.clientWidth;
    if (this.plot && width) this.plot.setSize({ width, height: this.height() });
  }

  height() {
    return Math.max(220, Math.min(360, Math.round(this.place.clientWidth * 0.42)));
  }

  rebuild() {
    this.plot?.destroy();
    this.plot = null;
    if (this.last) this.show(this.last.options, this.last.data);
  }

  /** Draw `data` (x values, then one array a series). `options` are those of uPlot; `key` says when they change. */
  show(options, data, key = "") {
    if (this.plot && key === this.key) {
      this.last = { options, data };
      const [x, old] = [this.plot.scales.x, this.plot.data[0]];
      const zoomed = x.min > old[0] || x.max < old.at(-1);
      this.plot.setData(data, !zoomed);
      if (zoomed) this.plot.redraw();
      this.showLatest();
      return;
    }
    this.plot?.destroy();
    this.key = key;
    this.last = { options, data };
    const axis = { stroke: colour("muted"), grid: { stroke: colour("line"), width: 1 }, ticks: { show: false } };
    const size = { width: this.place.clientWidth || 600, height: this.height() };
    const chosen = { ...size, ...options(colour), legend: { live: true, markers: MARKERS } };
    chosen.axes = [{ ...axis, ...chosen.axes?.[0] }, { ...axis, size: 56, ...chosen.axes?.[1] }];
    this.plot = new uPlot(chosen, data, this.place);
    this.plot.over.addEventListener("mouseleave", () => this.showLatest());
    requestAnimationFrame(() => this.showLatest()); // uPlot empties the legend after its first drawing
  }

  /** Let the legend show the latest values while no other ones are pointed at. */
  showLatest() {
    this.plot?.setLegend({ idx: this.last.data[0].length - 1 });
  }
}

/** Exponential moving average; `weight` (0 to 1) of the earlier values. */
function smooth(values, weight) {
  let mean = null;
  return values.map((value) => (mean = mean === null ? value : weight * mean + (1 - weight) * value));
}

const whole = (_plot, splits) => splits.map((value) => (Number.isInteger(value) ? value : null));

/** The value that the legend shows: the one pointed at, or the last one measured before it. */
function text(plot, value, series, at, format = (found) => found.toFixed(3)) {
  const found = value ?? plot.data[series].slice(0, (at ?? 0) + 1).findLast((each) => each !== null);
  return found === null || found === undefined ? "–" : format(found);
}

const STEPS = {
  halved: "a smaller step, because the full one would have raised the loss on held-out data",
  loss_gate: "no step, because it would have raised the loss on held-out data",
  too_few: "no step, because too few gradients were admitted",
  non_finite: "no step, because the combined gradient was not finite",
  wrong_sum: "no step, because the sum of the sites' answers cannot be right",
};

/** The loss on new text in every round, and on the same held-out text from time to time, with the losses of simple models for comparison. */
export class LossChart {
  constructor() {
    this.chart = new Chart("Loss by round");
    this.log = h("input", { type: "checkbox", onchange: () => this.update(this.run, this.own) });
    this.smoothing = h("input", {
      type: "range", min: "0", max: "0.95", step: "0.05", value: "0.6", oninput: () => this.update(this.run, this.own),
    });
    this.element = h(
      "section", { class: "wide", "aria-labelledby": "loss-title" },
      h("div", { class: "bar" },
        h("h2", { id: "loss-title" }, "Loss"),
        this.controls = [h("label", {}, "Smoothing ", this.smoothing), h("label", {}, this.log, " Logarithmic")]),
      this.chart.place,
      this.note = h("p", { class: "note" }));
  }

  /** `own`: the losses of a protected run's host, see `ownPoints`. */
  update(run, own) {
    this.run = run;
    this.own = own;
    const { rounds, initial_loss: initial } = run.data;
    const hasLosses = rounds.length > 0 && rounds[0].train_loss !== null;
    this.chart.place.hidden = !hasLosses && !own.length;
    for (const control of this.controls) control.hidden = !hasLosses;
    if (own.length) {
      this.showOwn(own);
      return;
    }
    if (!hasLosses) {
      const early = run.data.complete ? "The first round is not over yet." : "";
      this.note.textContent = rounds.length ? "The sites protect their rows, so their losses stay at home." : early;
      return;
    }
    const begins = initial === null ? [] : [0];
    const x = [...begins, ...rounds.map((row) => row.round)];
    const train = smooth(rounds.map((row) => row.train_loss), Number(this.smoothing.value));
    const lines = baselines(run.data);
    const isBigram = (label) => label.startsWith("bigram");
    const data = [
      x,
      [...begins.map(() => null), ...train],
      [...begins.map(() => initial), ...rounds.map((row) => row.val_loss)],
      ...lines.map(([, loss]) => x.map(() => loss)),
    ];
    const marks = rounds.filter((row) => !row.applied || row.reason);
    this.marks = marks;
    this.kept = run.data.standing.end?.kept_loss ? run.data.standing.end.kept_round : null;
    const options = (colours) => ({
      scales: { x: { time: false }, y: this.log.checked ? { distr: 3, range: (_plot, low, high) => [low / 1.05, high * 1.05] } : {} },
      axes: [{ values: whole }, {}],
      series: [
        { label: "round" },
        { label: Number(this.smoothing.value) ? "training loss, smoothed" : "training loss", stroke: colours("train"), width: 1.5, value: text, points: { show: false } },
        { label: "validation loss", stroke: colours("held-out"), width: 2.5, value: text, spanGaps: true },
        ...lines.map(([label]) => ({
          label, stroke: colours(isBigram(label) ? "bigram" : "unigram"), width: 2, dash: isBigram(label) ? [2, 4] : [8, 5], value: text, points: { show: false },
        })),
      ],
      hooks: { draw: [(plot) => this.drawMarks(plot, colours)] },
    });
    this.chart.show(options, data, `${this.log.checked} ${lines.length} ${Number(this.smoothing.value) > 0} ${begins.length}`);
    const last = marks.at(-1);
    this.note.textContent = [
      last && `▲ ${marks.length} of ${rounds.length} rounds had a smaller step or none. Round ${last.round}: ${STEPS[last.reason] ?? last.reason}.`,
      this.kept !== null && `The line marks round ${this.kept}, whose weights are kept.`,
      lines.length && "For comparison, a unigram model only counts tokens, and a bigram model pairs of them.",
    ].filter(Boolean).join(" ");
  }

  showOwn(points) {
    const options = (colours) => ({
      scales: { x: { time: false, range: [0, this.run.data.start.rounds] } },
      axes: [{ values: whole }, {}],
      series: [{ label: "round" }, { label: "your validation loss", stroke: colours("held-out"), width: 2.5, value: text, points: { show: true } }],
    });
    this.chart.show(options, [points.map(([round]) => round), points.map(([, loss]) => loss)], "own");
    this.note.textContent = "This is the loss on your own held-out rows, after each epoch. Every site sees only its own.";
  }

  drawMarks(plot, colours) {
    const { ctx, bbox } = plot;
    if (this.kept !== null) {
      ctx.fillStyle = colours("held-out");
      ctx.fillRect(plot.valToPos(this.kept, "x", true), bbox.top, devicePixelRatio, bbox.height);
    }
    for (const row of this.marks) {
      const x = plot.valToPos(row.round, "x", true);
      const size = 5 * devicePixelRatio;
      ctx.fillStyle = colours(row.applied ? "warn" : "bad");
      ctx.beginPath();
      ctx.moveTo(x, bbox.top + bbox.height - size);
      ctx.lineTo(x - size, bbox.top + bbox.height + size);
      ctx.lineTo(x + size, bbox.top + bbox.height + size);
      ctx.fill();
    }
  }
}

export const ratingTitle = (percent) => (percent ? "Work done, as audits estimate it" : "Rating");

/** Ratings of miners over the rounds; that of a single miner has a band of one standard deviation. */
export class RatingChart {
  constructor(label) {
    this.chart = new Chart(label);
    this.element = this.chart.place;
  }

  /** `series`: pairs of a label and {round, rating, sigma}, arrays of equal length. `percent`: whether ratings are. */
  update(series, percent) {
    const rounds = [...new Set(series.flatMap(([, each]) => each.round))].sort((a, b) => a - b);
    if (!rounds.length) return;
    const at = new Map(rounds.map((round, i) => [round, i]));
    const column = (each, sigmas) => {
      const values = new Array(rounds.length).fill(null);
      each.round.forEach((round, i) => {
        const value = each.rating[i] + sigmas * each.sigma[i];
        values[at.get(round)] = percent ? Math.min(100, Math.max(0, value)) : value;
      });
      return values;
    };
    const edges = series.length === 1 ? [1, -1] : [];
    const columns = [rounds, ...series.map(([, each]) => column(each, 0)), ...edges.map((sigmas) => column(series[0][1], sigmas))];
    const line = { points: { show: false }, spanGaps: true };
    const value = percent ? (...where) => text(...where, (found) => `${found.toFixed(0)} %`) : text;
    const options = (colours) => ({
      scales: { x: { time: false }, y: percent ? { range: [-2, 102] } : {} }, // lines at 0 and 100 stay whole
      axes: [{ values: whole }, percent ? { splits: () => [0, 25, 50, 75, 100], values: (_plot, splits) => splits.map((each) => `${each} %`) } : {}],
      series: [
        { label: "round" },
        ...series.map(([label], i) => ({ ...line, label, stroke: colours(`series-${i % 8}`), width: 2, value })),
        ...edges.map(() => ({ ...line, width: 0, class: "edge" })),
      ],
      bands: edges.length ? [{ series: [2, 3], fill: `${colours("series-0")}22` }] : [],
    });
    this.chart.show(options, columns, [percent, ...series.map(([label]) => label)].join());
  }
}
