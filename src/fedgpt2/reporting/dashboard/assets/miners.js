// The table of all miners, and the invitation for further ones.

import { count, h, many, percent, seconds, short, unbroken, volume } from "./dom.js";
import { ranks } from "./figures.js";
import { fetchJson, judged, result } from "./run.js";

const SHOWN = 50; // miners listed at a time

/** Whether a miner's credit is its verified tokens; in a run without audits, it is the admitted ones. */
export const audited = (rows) => rows.some((row) => row.has_audits && row.verified_tokens);

export const creditTitle = (verified, calm) => (calm ? "Tokens contributed" : verified ? "Tokens verified" : "Tokens admitted");
export const credit = (row, verified) => (verified ? row.verified_tokens ?? 0 : row.tokens);

const COLUMNS = [
  ["rank", "Rank", (row) => row.position ?? Infinity],
  ["who", "Miner", (row, run) => run.name(row).toLowerCase()],
  ["credit", "Tokens", (row, _run, verified) => -credit(row, verified)],
  ["extra pay", "Pay", (row) => -(row.pay ?? 0)],
  ["result", "Last result", (row) => row.status],
  ["extra", "Last gradient took", (row) => row.seconds],
  ["extra", "Total received, sent", (row) => -(row.bytes_down + row.bytes_up)],
];
const CREDIT = 2;

/** All miners, with the reason for what happened to them. */
export class Miners {
  constructor() {
    this.sorted = 0;
    this.most = SHOWN;
    this.search = h("input", { type: "search", placeholder: "name or hotkey", oninput: () => this.update(this.run) });
    this.heads = COLUMNS.map(([name, label], i) =>
      h("th", { scope: "col", class: name }, h("button", { type: "button", onclick: () => this.sort(i) }, label)));
    this.body = h("tbody");
    this.more = h("button", { type: "button", class: "more", onclick: () => ((this.most += 4 * SHOWN), this.update(this.run)) });
    this.element = h(
      "section", { class: "full", "aria-labelledby": "miners-title" },
      h("div", { class: "bar" }, this.title = h("h2", { id: "miners-title" }, "Miners"), h("label", {}, "Find ", this.search)),
      h("div", { class: "scroll", tabindex: "0", role: "region", "aria-labelledby": "miners-title" },
        this.table = h("table", { class: "miners" }, h("thead", {}, h("tr", {}, this.heads)), this.body)),
      this.none = h("p", { class: "note", role: "status" }),
      this.more,
      this.note = h("p", { class: "note" }, "While the run goes on, the rank follows recent work; the final place counts all of it. Miners choose their names; only the hotkey is proven."));
  }

  sort(column) {
    this.sorted = column;
    this.update(this.run);
  }

  update(run) {
    this.run = run;
    this.element.hidden = run.data.sites.length > 0; // they have a table of their own
    if (this.element.hidden) return;
    const calm = run.calm();
    this.title.textContent = calm ? "Who helps" : "Miners";
    this.table.classList.toggle("calm", calm);
    this.heads[1].firstChild.textContent = calm ? "Machine" : "Miner";
    this.note.hidden = calm;
    const placed = (calm || run.over) && audited([...run.miners.values()]);
    const ranked = ranks([...run.miners.values()]);
    const rows = [...run.miners.values()]
      .sort((a, b) => credit(b, true) - credit(a, true) || a.rank - b.rank)
      .map((row, i) => ({ ...row, position: placed ? i + 1 : ranked.get(row.hotkey) }));
    this.heads[0].firstChild.textContent = placed ? "Place" : "Rank";
    this.heads.forEach((head, i) => head.setAttribute("aria-sort", i === this.sorted ? "ascending" : "none"));
    const verified = audited(rows);
    this.heads[CREDIT].firstChild.textContent = creditTitle(verified, calm);
    const wanted = this.search.value.toLowerCase();
    const found = rows
      .filter((row) => `${run.name(row)} ${row.axon} ${row.hotkey} ${run.words(row)} ${run.status(row) ?? ""}`.toLowerCase().includes(wanted))
      .map((row) => ({ row, key: COLUMNS[this.sorted][2](row, run, verified) }))
      .sort((a, b) => (a.key < b.key ? -1 : a.key > b.key ? 1 : 0));
    const focused = this.body.contains(document.activeElement) && document.activeElement.getAttribute("href");
    this.body.replaceChildren(...found.slice(0, this.most).map(({ row }) => line(run, row, verified)), ...(wanted ? [] : absent(run)));
    this.none.textContent = wanted && !found.length ? `No ${calm ? "machine" : "miner"} matches “${this.search.value}”.` : "";
    if (focused) this.body.querySelector(`a[href="${focused}"]`)?.focus();
    this.more.hidden = found.length <= this.most;
    this.more.textContent = `Show more of ${many(found.length, "miner")}`;
  }
}

function line(run, row, verified) {
  const away = row.round < (run.data.rounds.at(-1)?.round ?? 0);
  const name = run.name(row);
  const key = short(row.hotkey);
  const status = run.status(row);
  const calm = run.calm(row);
  const outcome = row.status === "admitted" && row.unpaid && !calm ? "admitted, not paid" : result(row, calm);
  const awaited = !run.over && run.data.standing.awaited.includes(row.hotkey);
  return h(
    "tr", { class: away ? "away" : null },
    h("td", { class: "rank number" }, String(row.position ?? "–")),
    h("th", { scope: "row", class: "who" }, h("a", { href: `#/miner/${row.hotkey}` }, isolated(name)), name === key || calm ? null : h("small", {}, key)),
    h("td", { class: "credit number" }, h("strong", {}, count(credit(row, verified)))),
    h("td", { class: "extra pay number" }, row.pay === null ? "–" : percent(row.pay)),
    h("td", { class: "result" },
      awaited ? h("span", { class: "status warn" }, "awaited") : h("span", { class: `status ${judged(row, calm)}` }, outcome, away ? ` in round ${row.round}` : null),
      h("small", {}, awaited ? "the round waits for its gradient" : run.words(row)), status ? h("small", {}, status) : null),
    h("td", { class: "extra number" }, seconds(row.seconds)),
    h("td", { class: "extra number" }, `${volume(row.bytes_down)}, ${volume(row.bytes_up)}`));
}

/** A name in a script from right to left must not change the order of what stands around it. */
export const isolated = (name) => h("bdi", {}, name);

/** Rows for the miners in --axons that never took part. */
function absent(run) {
  const known = new Set([...run.miners.values()].map((row) => row.axon));
  const missing = run.data.start.axons.filter((axon) => !known.has(axon)).slice(0, SHOWN);
  return missing.map((axon) => h(
    "tr", { class: "away" }, h("td", { class: "rank" }, "–"),
    h("th", { scope: "row", class: "who" }, axon.includes(":") ? axon : isolated(run.name({ hotkey: axon, axon }))),
    h("td", { class: "credit" }, "–"), h("td", { class: "extra pay" }, "–"),
    h("td", { class: "result", colspan: 3 }, h("span", { class: "status warn" }, run.over ? "absent" : "not here yet"), h("small", {}, "it has not taken part in a round"))));
}

/** The command with which a friend joins. The server gives it only to the operator; others see how to get one. */
export class Invitation {
  constructor() {
    this.command = h("code", {});
    this.copy = h("button", { type: "button", class: "more", onclick: () => this.toClipboard() }, "Copy");
    this.secret = h("div", { hidden: true },
      h("div", { class: "command" }, this.command, this.copy),
      this.caution = h("p", { class: "note" }));
    this.element = h(
      "section", { class: "full", "aria-labelledby": "invite-title" },
      this.title = h("h2", { id: "invite-title" }),
      this.secret,
      this.error = h("p", { class: "status bad", hidden: true }),
      h("p", { class: "note" }, h("code", {}, unbroken("fedgpt2 invite --run.dir")),
        " with this run's folder makes and withdraws links, without a restart."));
    this.element.hidden = true;
  }

  async toClipboard() {
    getSelection().selectAllChildren(this.command);
    await navigator.clipboard.writeText(this.command.textContent);
    this.copy.textContent = "Copied";
  }

  async update(run) {
    const { data } = run;
    const isOpen = () => run.connected && !run.data.standing.end;
    this.title.textContent = data.sites.length ? "Invite a site" : "Invite a miner";
    if (!data.rounds.length && !data.sites.length) this.title.textContent = "Invite another machine";
    const who = data.sites.length
      ? "Give this line only to your sites. A new one also needs a restart of the run with a higher --data.sites."
      : "Whoever has this line can join, so send it in private.";
    const found = isOpen() && (await fetchJson("invitation"));
    const answer = found && isOpen() ? found : {}; // the run may have ended meanwhile
    const command = answer.command ?? "";
    const exposed = command.includes("--privacy.epsilon off") ? " With it, a site lets this machine read its rows." : "";
    this.caution.replaceChildren(...unbroken(`${who}${exposed} Only a browser on the machine that leads the run shows it.`));
    this.element.hidden = !answer.possible;
    this.error.hidden = !answer.error;
    this.error.textContent = answer.error ?? "";
    this.secret.hidden = !command;
    if (command === this.command.textContent) return; // keeps the selection
    this.command.replaceChildren(...unbroken(command));
    this.copy.textContent = "Copy";
  }
}
