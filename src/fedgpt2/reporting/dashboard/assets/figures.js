// Figures that the page derives from the rounds. Nothing here needs a browser.

import { count, fixed, many, seconds } from "./dom.js";

/** The title, value and note of the latest validation loss, which may be many rounds old. */
export function lossTile(data) {
  const evaluated = data.rounds.findLast((row) => row.val_loss !== null);
  if (data.start.protected_epochs) return ["Validation loss", "–", "each site sees only its own"];
  const end = data.standing?.end;
  if (end && end.kept_loss !== null) {
    const last = evaluated ? `; the last ones have ${fixed(evaluated.val_loss, 3)}` : "";
    return ["Validation loss", fixed(end.kept_loss, 3), `of the kept weights, after round ${end.kept_round}${last}`];
  }
  if (!evaluated) {
    const note = data.initial_loss === null ? "not measured yet" : "before training; not measured since";
    return ["Validation loss", fixed(data.initial_loss, 3), note];
  }
  const loss = evaluated.val_loss;
  const unigram = data.start.unigram_loss;
  const isGoal = unigram && (data.initial_loss === null || unigram <= data.initial_loss);
  const [other, name] = isGoal ? [unigram, "a unigram model"] : [data.initial_loss, "the start"];
  const compared = other ? `${fixed(Math.abs(other - loss), 2)} ${loss < other ? "below" : "above"} ${name}` : "nats per token";
  return ["Validation loss", fixed(loss, 3), `after round ${evaluated.round}; ${compared}`];
}

/** The points [round, loss] of a protected run's host; `own`: its `OwnLosses`. */
export function ownPoints({ start, rounds }, own) {
  const points = Object.entries(own.by_epochs).map(([epochs, loss]) => [(epochs * start.rounds) / start.protected_epochs, loss]);
  if (own.last !== null) points.push([start.rounds, own.last]);
  return points.filter(([round]) => round <= (rounds.at(-1)?.round ?? 0)).sort(([a], [b]) => a - b);
}

/** The tile that replaces `lossTile` for a reader who gets the `ownPoints`. */
export function ownLossTile(points) {
  const [[, first], [round, loss]] = [points[0], points.at(-1)];
  return ["Your validation loss", fixed(loss, 3), round ? `after round ${round}; ${fixed(first, 3)} at first` : "before training"];
}

/** Say when the run ends; its first limit does. */
export function lengthWords({ start, pace, standing, rounds }) {
  const last = rounds.at(-1)?.round ?? 0;
  if (standing.status === "finished") return "finished";
  const limits = [
    start.rounds >= Math.max(1, last) && `of ${start.rounds}`,
    start.tokens && `until ${count(pace.length)} tokens`,
    start.seconds && `for ${seconds(start.seconds)}`,
  ].filter(Boolean);
  if (limits.length) return limits.join(", or ");
  if (standing.end) return standing.status;
  return start.stops_early ? "until it stops learning" : start.parameters ? "until it is stopped" : "";
}

/** The title, value and note of the tile on how much the run has trained. A protected one counts no tokens. */
export function amountTile({ start, pace: { tokens, epochs, speed } }) {
  if (start.protected_epochs) return ["Epochs", fixed(epochs, 1), `of ${start.protected_epochs}; the sites count no tokens`];
  return ["Tokens per second", speed ? count(speed) : "–", `${count(tokens)} tokens so far${epochs >= 0.01 ? `, ${fixed(epochs, 2)} epochs` : ""}`];
}

/** The size that a site has declared; that of a protected one has noise. */
export const declared = ({ protected_epochs: isProtected }, size) => `${isProtected ? "about " : ""}${size.toLocaleString("en")}`;

/** The names and losses of the simple models to draw. One that is above all losses, as in fine-tuning, would flatten the curve. */
export function baselines({ start, initial_loss: initial, rounds }) {
  const highest = rounds.reduce((most, row) => Math.max(most, row.train_loss, row.val_loss ?? 0), initial ?? 0);
  return [["unigram model", start.unigram_loss], ["bigram model", start.bigram_loss]].filter(([, loss]) => loss && loss <= highest);
}

/** The title, value and note of the tile on who took part in the last round. */
export function helpersTile({ start, rounds, sites = [] }) {
  if (sites.length) {
    const size = sites.reduce((sum, site) => sum + site.sequences, 0);
    return ["Sites", String(sites.length), `with ${declared(start, size)} ${start.site_units} in all`];
  }
  const last = rounds.at(-1);
  const title = start.among_friends ? "Machines" : "Miners";
  if (!last) return [title, "–", "none has answered yet"];
  const tolerated = last.f ? `; the aggregation tolerates ${many(last.f, "hostile one")}` : "";
  const note = start.among_friends ? `helped in round ${last.round}` : `admitted in round ${last.round}${tolerated}`;
  return [title, `${last.admitted} of ${last.admitted + last.refused + last.failed}`, note];
}

/** The miners' ranks by hotkey. A round ranks only those with an order; the others get the free ranks in their last order. */
export function ranks(rows) {
  const ranked = rows.filter((row) => row.rank !== null).sort((a, b) => a.rank - b.rank);
  const last = ranked.reduce((round, row) => Math.max(round, row.round), 0);
  const found = new Map(ranked.filter((row) => row.round === last).map((row) => [row.hotkey, row.rank]));
  const taken = new Set(found.values());
  let free = 1;
  for (const row of ranked.filter((each) => each.round < last)) {
    while (taken.has(free)) free += 1;
    found.set(row.hotkey, free);
    free += 1;
  }
  return found;
}
