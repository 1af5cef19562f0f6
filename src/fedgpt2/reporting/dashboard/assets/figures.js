// Figures that the page derives from the rounds. Nothing here needs a browser.

import { fixed, many } from "./dom.js";

/** The title, value and note of the latest validation loss, which may be many rounds old. */
export function lossTile(data) {
  const evaluated = data.rounds.findLast((row) => row.val_loss !== null);
  if (data.sites?.some((site) => site.keeps_losses)) return ["Validation loss", "–", "each site sees only its own"];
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

/** The names and losses of the simple models to draw. One that is above all losses, as in fine-tuning, would flatten the curve. */
export function baselines({ start, initial_loss: initial, rounds }) {
  const highest = rounds.reduce((most, row) => Math.max(most, row.train_loss, row.val_loss ?? 0), initial ?? 0);
  return [["unigram model", start.unigram_loss], ["bigram model", start.bigram_loss]].filter(([, loss]) => loss && loss <= highest);
}

/** The title, value and note of the tile on who took part in the last round. */
export function helpersTile({ start, rounds, sites = [] }) {
  if (sites.length) return ["Sites", String(sites.length), `with ${many(sites.reduce((sum, site) => sum + site.sequences, 0), "sequence")} in all`];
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
