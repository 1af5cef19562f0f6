// Figures that the page derives from the rounds. Nothing here needs a browser.

import { fixed } from "./dom.js";

/** The title, value and note of the latest validation loss, which may be many rounds old. */
export function lossTile(data) {
  const evaluated = data.rounds.findLast((row) => row.val_loss !== null);
  if (!evaluated) {
    const note = data.initial_loss === null ? "not measured yet" : "before training; not measured since";
    return ["Validation loss", fixed(data.initial_loss, 3), note];
  }
  const loss = evaluated.val_loss;
  const unigram = data.start.unigram_loss;
  const compared = unigram ? `${fixed(Math.abs(unigram - loss), 2)} ${loss < unigram ? "below" : "above"} a unigram model` : "nats per token";
  return ["Validation loss", fixed(loss, 3), `after round ${evaluated.round}; ${compared}`];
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
