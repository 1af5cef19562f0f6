// The data of the run, kept up to date by the server's events.

import { short } from "./dom.js";

/** Whether the page is a copy in files (`fedgpt2 dashboard --out`), without a validator behind it. */
export const STATIC = document.querySelector('meta[name="fedgpt2"]')?.content === "static";

const RETRY = 2000; // milliseconds

/** Turn a row without names into an object. */
function named(columns, row) {
  return Object.fromEntries(columns.map((name, i) => [name, row[i]]));
}

export class Run {
  constructor(changed) {
    this.changed = changed; // called after every change
    this.data = null; // what the server sent last, with rows as objects
    this.miners = new Map(); // hotkey -> row
    this.reasons = {}; // reason -> {meaning, remedy}
    this.statuses = {}; // status of a miner -> its words and meaning
    this.settings = {};
    this.details = []; // lines on what the run has chosen by itself
    this.connected = false;
    this.loading = null; // while the history is fetched, the events that have come meanwhile
    this.isOutdated = false; // whether it must be fetched once more
    this.version = 0; // raised when there is something new to draw
  }

  /** Follow the run. After each new connection, the whole history is fetched again. */
  follow() {
    if (STATIC) {
      this.load();
      return;
    }
    const events = new EventSource("events");
    this.events = events;
    events.onopen = () => this.load();
    events.onerror = () => {
      this.set({ connected: false });
      if (events.readyState === EventSource.CLOSED) setTimeout(() => this.follow(), RETRY); // the browser has given up
    };
    const on = (name, handle) => events.addEventListener(name, (event) => {
      const apply = () => this.data && (handle(JSON.parse(event.data)), this.drawAgain());
      if (this.loading) this.loading.push(apply);
      else apply();
    });
    events.addEventListener("reload", () => this.load());
    on("round", (update) => this.addRound(update));
    on("standing", (standing) => (this.data.standing = standing));
    on("names", (names) => Object.assign(this.data.names, names));
    on("notices", (notices) => (this.data.notices = notices));
  }

  /** Fetch all data. Only one request runs at a time, so that no older answer replaces a newer one. */
  async load() {
    this.isOutdated = true;
    if (this.loading) return;
    let parts;
    while (this.isOutdated) {
      this.isOutdated = false;
      this.loading = [];
      parts = await Promise.all((STATIC ? ["page.json"] : ["run", "settings"]).map(fetchJson));
    }
    const later = this.loading;
    this.loading = null;
    if (parts.includes(null)) {
      this.set({ connected: false });
      setTimeout(() => this.events?.readyState === EventSource.OPEN && this.load(), RETRY);
      return;
    }
    const { settings = {}, details = [], reasons, statuses } = parts.at(-1);
    const data = STATIC ? parts[0].run : parts[0];
    if (data.now && data.updated) data.updated += Date.now() / 1000 - data.now; // by this browser's clock
    data.rounds = data.rounds.map((row) => named(data.columns.rounds, row));
    this.miners = new Map(data.miners.map((row) => [row[0], named(data.columns.miners, row)]));
    this.set({ data, settings, details, reasons, statuses, connected: STATIC || this.events.readyState === EventSource.OPEN });
    for (const apply of later) apply();
  }

  addRound({ round: row, miners, pace, sites, initial_loss: initial }) {
    const round = named(this.data.columns.rounds, row);
    const last = this.data.rounds.at(-1)?.round ?? 0;
    if (round.round > last + 1) this.load(); // some rounds are missing
    if (round.round !== last + 1) return;
    this.data.rounds.push(round);
    this.data.pace = pace;
    this.data.sites = sites;
    this.data.initial_loss = initial;
    this.data.updated = Date.now() / 1000;
    for (const miner of miners) this.miners.set(miner[0], named(this.data.columns.miners, miner));
  }

  /** Whether no further rounds will appear. */
  get over() {
    return STATIC || Boolean(this.data.standing.end) || this.data.pace.done === 1;
  }

  /** Whether the run is known to train at this moment. */
  get training() {
    return this.connected && !this.over && this.data.standing.status === "training";
  }

  /** The seconds since the last round of this start, if they are unusually many; else 0. */
  get stalled() {
    const { updated, pace, rounds, start } = this.data;
    if (!updated || !pace.stall_seconds || this.over || !(rounds.at(-1)?.round > start.resumed_after)) return 0;
    const seconds = Date.now() / 1000 - updated;
    return seconds > pace.stall_seconds ? seconds : 0;
  }

  drawAgain() {
    this.version += 1;
    this.changed();
  }

  set(values) {
    Object.assign(this, values);
    this.drawAgain();
  }

  /** Fetch a miner's ratings (`series`) and its last rounds; null without an answer. */
  fetchMiner(hotkey) {
    return fetchJson(STATIC ? `miners/${[...this.miners.keys()].indexOf(hotkey)}.json` : `miners/${hotkey}`);
  }

  /** Fetch the ratings of some miners, by hotkey; null without an answer. */
  async fetchRatings(hotkeys) {
    if (!STATIC) return fetchJson(`ratings?${new URLSearchParams(hotkeys.map((hotkey) => ["miner", hotkey]))}`);
    const found = await Promise.all(hotkeys.map((hotkey) => this.fetchMiner(hotkey)));
    return found.includes(null) ? null : Object.fromEntries(hotkeys.map((hotkey, i) => [hotkey, found[i].series]));
  }

  /** What a miner is called: its name, or else its address, or else its short hotkey. */
  name({ hotkey, axon }) {
    return this.data.names[hotkey] || (axon === hotkey ? short(hotkey) : axon);
  }

  /** Whether audits, pay and ranks are left out for a miner, or for all: the run is among friends, and nothing is wrong. */
  calm(miner) {
    return this.data.start.among_friends && !(miner ? [miner] : [...this.miners.values()]).some((each) => each.concern);
  }

  /** Return a miner's status with its meaning; null for the usual one, and if it has none. */
  status(miner) {
    const usual = this.calm(miner) ? ["active", "on_probation", "on_trial"] : ["active"];
    return miner.roster && !usual.includes(miner.roster) ? this.statuses[miner.roster] : null;
  }

  /** Say in plain words how a miner's last round went. */
  words(miner, calm = this.calm(miner)) {
    const why = this.reasons[miner.reason]?.meaning ?? miner.reason;
    if (miner.status !== "admitted") return why ?? "no answer";
    if (calm) return "its work was used";
    return miner.concern ?? miner.unpaid ?? (miner.weight ? null : miner.detail) ?? VERDICTS[miner.verdict] ?? "its gradient was used";
  }
}

const LOW_RATING = 25; // as a verified share, in percent: an unpaid miner that is surely below it is at fault

/** The word for the result of a miner's round; `calm`: see `Run.calm`. */
export const result = ({ status }, calm) => (calm && CALM_RESULTS[status]) || status;

const CALM_RESULTS = { admitted: "helped", failed: "no answer" };

/** Whether a miner's last round was "good", a reason to look ("warn"), or its own fault ("bad"). */
export function judged({ status, fault, unpaid, concern, rating, sigma }, calm) {
  if (status !== "admitted") return fault === "MINER" && !calm ? "bad" : "warn";
  if (calm) return "good";
  if (!unpaid) return concern ? "warn" : "good";
  return rating + 2 * sigma < LOW_RATING ? "bad" : "warn";
}

const VERDICTS = {
  copy: "sent a copy of another miner's gradient",
  replay: "sent an old gradient again",
  own: "its gradient was used",
};

/** Fetch a document; null if the server does not send it, as when its program has ended. */
export async function fetchJson(path) {
  try {
    const answer = await fetch(path);
    return answer.ok ? await answer.json() : null;
  } catch (error) {
    if (error instanceof TypeError) return null; // as fetch reports a lost connection
    throw error;
  }
}
