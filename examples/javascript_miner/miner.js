// A whole federated GPT-2 miner in JavaScript, written from docs/protocol.md and docs/data-scheme.md alone.
//
//     npm ci
//     node miner.js --port 8096 --assets ../../src/fedgpt2/data/assets --hotkey-file HOTKEY
//
// It listens on 127.0.0.1 and works for any validator on this machine that has the setting `--data.source sample` (the
// embedded text), in the codec fp32. HOTKEY is an unencrypted Bittensor hotkey file; without it, the miner creates a new
// key. It needs the program xz. Like examples/numpy_miner.py, it does not check that the assigned windows are those of
// its slot, and if an upload to it breaks off, the validator must send the whole blob again.

import { randomBytes } from "node:crypto";
import { existsSync, readFileSync, renameSync, writeFileSync } from "node:fs";
import { createServer } from "node:http";
import { setImmediate as nextTurn, setTimeout as sleep } from "node:timers/promises";
import { parseArgs } from "node:util";

import { GPT2 } from "./gpt2.js";
import * as messages from "./messages.js";
import { Refusal, refuseUnless } from "./messages.js";
import { Text } from "./text.js";

const MIB = 1 << 20;
const LONGEST_TIMER = 2 ** 31 - 1; // milliseconds
const HEX64 = "[0-9a-f]{64}";
const REQUEST = new RegExp(
  `^(GET /v1/info\\?challenge=${HEX64}|(GET|DELETE) /v1/work/${HEX64}|GET /v1/work/${HEX64}\\?wait=[0-9]{1,4}` +
    `|(GET|PUT) /v1/blobs/${HEX64}|POST /v1/(work|receipts))$`,
);

/** Refuse an order that this miner cannot carry out. Sequence and reasons are those of "Rules of an order". */
function checkOrder(order) {
  const model = { vocab_size: 50257, ...order.model };
  const { n_embd: c, n_layer: layers, n_head: heads, vocab_size: vocabulary } = model;
  const { pages, windows, manifest_length: manifestLength } = order.assignment;
  refuseUnless((order.strategy ?? "mean_gradient") === "mean_gradient", "unsupported_strategy", "mean_gradient only");
  const sound = Math.min(...Object.values(model)) > 0 && c % heads === 0 && vocabulary >= 50257;
  refuseUnless(sound && order.budget_seconds > 0, "bad_message", "out of bounds");
  const size = 4 * c * (vocabulary + model.block_size + 2 + layers * (12 * c + 13)); // bytes in fp32
  refuseUnless(size <= 256 * MIB, "unsupported_model", "too large");
  const [state, ...updates] = order.state;
  const complete = updates.length === 0 && (state.base ?? null) === null && state.codec === "fp32";
  refuseUnless(complete, "unsupported_codec", "complete weights in fp32 only");
  const fits = size + 10 <= state.length && state.length <= size + 8 + MIB;
  refuseUnless(fits, "wrong_state", "not the length of this model");
  refuseUnless(manifestLength <= 8 * MIB, "too_large", "manifest");
  const once = [pages, ...windows].every((numbers) => new Set(numbers).size === numbers.length);
  const matching = pages.length === windows.length && windows.flat().length > 0;
  refuseUnless(once && matching, "wrong_assignment", "repeated or missing windows");
  refuseUnless(order.answer_codecs.includes("fp32"), "unsupported_codec", "gradients in fp32 only");
  refuseUnless(size < order.caps.answer_bytes, "too_large", "the gradient");
}

/** An accepted order: waits for its blobs, computes the gradient, and signs the answer. */
class Work {
  constructor(order, id, miner) {
    Object.assign(this, { order, id, miner, caller: order.sender, run: runOf(order) });
    this.touched = Date.now(); // time of the last request about this order
    this.answer = null; // the signed message, once there is one
    this.failure = null; // the Refusal, if the answer is a failure
    this.body = null; // the encoded gradient
    this.computing = false;
    this.forgotten = false; // whether the receipt has arrived, or the order was cancelled
    this.blobs = new Map();
    this.expect(order.assignment.manifest, order.assignment.manifest_length);
    this.expect(order.state[0].digest, order.state[0].length);
    this.stopped = new Promise((_, reject) => (this.abort = reject));
    const late = () => this.stop(this.computing ? "late" : "timed_out", "out of time");
    const timer = setTimeout(late, Math.min(1000 * order.budget_seconds, LONGEST_TIMER));
    this.done = this.answerOrder().finally(() => clearTimeout(timer));
  }

  expect(digest, length) {
    const blob = { length, here: false };
    blob.bytes = new Promise((resolve) => (blob.resolve = resolve));
    this.blobs.set(digest, blob);
  }

  receive(digest, bytes) {
    this.blobs.get(digest).here = true;
    this.blobs.get(digest).resolve(bytes);
  }

  /** End the work with a failure, unless it has ended. */
  stop(reason, detail) {
    if (this.answer === null) this.abort((this.failure = new Refusal(reason, detail)));
  }

  /** Whether the same order, sent again, must start anew. */
  get repeatable() {
    return this.forgotten || ["cancelled", "late", "timed_out"].includes(this.failure?.reason);
  }

  async answerOrder() {
    const { order, miner } = this;
    const about = { work_id: this.id, run_id: order.run_id, round: order.round };
    const parties = { sender: miner.key.address, receiver: this.caller };
    try {
      const contribution = await this.compute();
      this.answer = miner.key.seal("contribution", { ...about, ...parties, ...contribution });
    } catch (error) {
      this.failure = error instanceof Refusal ? error : new Refusal("compute_failed", String(error).slice(0, 400));
      const { reason, message: detail } = this.failure;
      this.answer = miner.key.seal("failure", { ...about, ...parties, reason, detail });
    }
    console.log(`round ${order.round}: ${this.answer.kind} ${this.answer.payload}`);
  }

  async compute() {
    const { order } = this;
    const blob = (digest) => Promise.race([this.blobs.get(digest).bytes, this.stopped]);
    const windows = this.miner.text.windows(order, (await blob(order.assignment.manifest)).toString());
    const { values, shapes, parent } = messages.readBody(await blob(order.state[0].digest));
    refuseUnless(parent === order.parent, "wrong_state", "not the model that the order names");
    this.computing = true;
    const start = Date.now();
    const model = new GPT2(values, order.model.n_head, order.model.n_layer);
    const loss = await model.gradient(windows, async () => {
      await nextTurn(); // so that requests are answered between the windows
      if (this.failure) throw this.failure;
    });
    refuseUnless(Number.isFinite(loss), "compute_failed", `the loss is ${loss}`);
    this.body = messages.writeBody(model.gradients, shapes);
    refuseUnless(this.body.length <= order.caps.answer_bytes, "too_large", "the gradient");
    this.digest = messages.digest(this.body);
    return {
      parent,
      blob: { digest: this.digest, length: this.body.length, codec: "fp32" },
      claimed_loss: loss,
      tokens: windows.length * (windows[0].length - 1),
      seconds: (Date.now() - start) / 1000,
    };
  }
}

const runOf = (order) => `${order.sender} ${order.run_id}`;

/** Answers requests. It works on one order at a time, and only for callers that sign their requests. */
class Miner {
  constructor(key, text, journal) {
    Object.assign(this, { key, text, journal, work: null });
    this.taken = existsSync(journal) ? JSON.parse(readFileSync(journal)) : {}; // run -> its newest order
    this.seen = new Map(); // sender and nonce of each accepted request -> when to forget it
  }

  /** Return status, content and headers of the response to a request. */
  async respond(request, response) {
    const { method, url, headers } = request;
    refuseUnless(REQUEST.test(`${method} ${url}`), "bad_message", "no such request");
    const proxies = Object.keys(headers).filter((name) => /^(forwarded|via|x-forwarded-.*)$/.test(name));
    refuseUnless(proxies.length === 0, "forwarded", `${proxies[0]} in the headers`);
    const [, kind, name, value] = url.match(/^\/v1\/([a-z]+)\/?(\w*)(?:\?[a-z]+=(\w+))?$/);
    if (kind === "info") return [200, this.info(value)];
    if (method === "POST") return this.post(kind, request, response);
    const caller = this.authenticate(request, messages.sha256(""));
    const { work } = this;
    const known = work && !work.forgotten && work.caller === caller && (kind === "blobs" || work.id === name);
    refuseUnless(known, kind === "blobs" ? "unknown_blob" : "unknown_work", "no current order has this name");
    work.touched = Date.now();
    if (method === "PUT") return this.put(work, name, request, response);
    if (kind === "blobs") return this.get(work, name, headers);
    if (method === "DELETE") {
      work.stop("cancelled", "cancelled by the validator");
      work.forgotten = true;
      return [204];
    }
    const wait = 1000 * Math.min(60, Number(value ?? 0));
    work.touched += wait; // the validator is there for as long as it waits
    await Promise.race([work.done, sleep(wait)]);
    work.touched = Date.now();
    return [200, work.answer ? { state: "done", answer: work.answer } : { state: "pending" }];
  }

  info(challenge) {
    const codecs = { state_codecs: ["fp32"], gradient_codecs: ["fp32"], strategies: ["mean_gradient"] };
    const about = { hotkey: this.key.address, versions: [1], package: "javascript_miner", message_bytes: MIB };
    return this.key.seal("info", { ...about, ...codecs, challenge });
  }

  /** Accept an order or a receipt. With Content-Digest, the signature is checked before the body is read. */
  async post(kind, request, response) {
    const stated = /^sha-256=:([A-Za-z0-9+/]{43}=):$/.exec(request.headers["content-digest"] ?? "");
    const announced = stated && Buffer.from(stated[1], "base64").toString("hex");
    let caller = announced && this.authenticate(request, announced);
    const body = await read(request, response, MIB);
    refuseUnless(!announced || announced === messages.sha256(body), "bad_signature", "another body than announced");
    caller ??= this.authenticate(request, messages.sha256(body));
    const envelope = messages.parse(new TextDecoder("utf-8", { fatal: true }).decode(body), "Envelope");
    if (kind === "work") return [202, this.take(envelope, caller)];
    const receipt = this.key.open(envelope, "Receipt", caller);
    console.log(`round ${receipt.round}: receipt ${body}`);
    if (this.work?.caller === caller && this.work.id === receipt.work_id) {
      this.work.stop("cancelled", "the receipt has arrived");
      this.work.forgotten = true;
    }
    return [204];
  }

  /** Check an order, record it on disk and start it. The same order again continues the work already begun. */
  take(envelope, caller) {
    const order = this.key.open(envelope, "Order", caller);
    checkOrder(order);
    const id = messages.sha256(envelope.payload);
    if (this.work?.id !== id || this.work.repeatable) {
      this.checkNewest(order, id);
      this.checkFree(order);
      this.work?.stop("cancelled", "replaced by another order");
      this.taken[runOf(order)] = { attempt: order.attempt, round: order.round, id };
      writeFileSync(`${this.journal}.new`, JSON.stringify(this.taken));
      renameSync(`${this.journal}.new`, this.journal);
      this.work = new Work(order, id, this);
    }
    this.work.touched = Date.now();
    const missing = [...this.work.blobs].filter(([, blob]) => !blob.here && !this.work.answer);
    return { work_id: id, lacks: missing.map(([digest]) => ({ digest, have: 0 })) };
  }

  checkNewest(order, id) {
    const newest = this.taken[runOf(order)] ?? { attempt: -1, round: -1 };
    const newer = order.attempt - newest.attempt || order.round - newest.round;
    refuseUnless(newer > 0 || id === newest.id, "stale_order", `round ${order.round} after round ${newest.round}`);
  }

  /** Refuse an order of another run as long as the current one is in use. */
  checkFree(order) {
    const { work } = this;
    if (!work || work.run === runOf(order) || work.forgotten || work.failure) return;
    const own = work.caller === order.sender;
    const silent = Date.now() - work.touched > (own ? 3000 : 60000);
    refuseUnless(silent && (own || !work.computing || work.answer), "busy", "at work for another run");
  }

  async put(work, name, request, response) {
    const blob = work.blobs.get(name);
    refuseUnless(blob, "unknown_blob", "the order does not name it");
    if (work.failure) throw work.failure;
    const length = Number(request.headers["content-length"]);
    refuseUnless(!blob.here && length === blob.length && length > 0, "wrong_length", `${length} bytes`);
    const bytes = await read(request, response, length);
    refuseUnless(messages.digest(bytes) === name, "digest_mismatch", "other bytes than named");
    work.receive(name, bytes);
    return [204];
  }

  get({ answer, body, digest }, name, headers) {
    refuseUnless(answer && name === digest, "unknown_blob", "not the answer to the order");
    const range = /^bytes=(\d{1,16})-$/.exec(headers.range ?? "");
    if (!range) return [200, body];
    const first = Number(range[1]);
    if (first >= body.length) return [416];
    const part = { "Content-Range": `bytes ${first}-${body.length - 1}/${body.length}` };
    return [206, body.subarray(first), part];
  }

  /** Return the hotkey that signed this request (scheme btauth/1). Accepts each request only once. */
  authenticate({ method, url, headers }, bodyDigest) {
    const field = (name) => headers[`x-bittensor-${name}`] ?? "";
    const [sender, receiver, nonce] = ["hotkey", "receiver", "nonce"].map(field);
    const sound =
      field("version") === "1" &&
      /^\w{1,60}$/.test(receiver) &&
      /^[1-9]\d{0,19}$/.test(nonce) &&
      /^0x[0-9a-f]{128}$/.test(field("signature")) &&
      /^(sr25519)?$/.test(field("crypto"));
    refuseUnless(sound && messages.fromAddress(sender), "bad_message", "X-Bittensor headers");
    refuseUnless(receiver === this.key.address, "wrong_receiver", "the request is for another miner");
    const age = Date.now() / 1000 - Number(nonce) / 1e9;
    refuseUnless(age >= -2 && age <= 10, "stale_request", `the request is ${age.toFixed(1)} s old`);
    for (const [pair, until] of this.seen) if (until < Date.now()) this.seen.delete(pair);
    refuseUnless(!this.seen.has(`${sender} ${nonce}`), "replay", "accepted before");
    const signed = ["btauth/1", "sr25519", method, url, bodyDigest, nonce, sender, receiver].join("\n");
    messages.checkSignature(sender, signed, field("signature").slice(2));
    this.seen.set(`${sender} ${nonce}`, Date.now() + 15000);
    return sender;
  }
}

/** Read the body of a request. If the client waits for `100 Continue` before it sends the body, send that first. */
async function read(request, response, most) {
  const length = request.headers["content-length"];
  refuseUnless(length !== undefined, "wrong_length", "no Content-Length");
  refuseUnless(Number(length) <= most, "too_large", `at most ${most} bytes`);
  if (request.headers.expect) response.writeContinue();
  const chunks = [];
  for await (const chunk of request) chunks.push(chunk);
  return Buffer.concat(chunks);
}

async function handle(miner, request, response) {
  let [status, content, headers] = [400, null, { Connection: "close" }]; // of a refusal, whose body may be unread
  try {
    [status, content = "", headers = {}] = await miner.respond(request, response);
  } catch (error) {
    if (request.destroyed && !request.complete) return; // the connection is lost
    const { reason = "bad_message", message } = error;
    content = { reason, detail: message.slice(0, 400) };
  }
  const binary = Buffer.isBuffer(content);
  const body = binary || content === "" ? content : messages.canonical(content);
  const type = `application/${binary ? "octet-stream" : "json"}`;
  const length = status === 204 ? {} : { "Content-Type": type, "Content-Length": Buffer.byteLength(body) };
  response.writeHead(status, { ...length, ...headers }).end(body);
}

const { values: flags } = parseArgs({
  options: {
    port: { type: "string", default: "8096" }, // 0 takes a free one
    assets: { type: "string" }, // folder with sotu.xz and vocab.bpe.gz
    "hotkey-file": { type: "string" },
    journal: { type: "string", default: "javascript_miner.json" }, // has the newest order of each run
  },
});
const file = flags["hotkey-file"];
const seed = file ? Buffer.from(JSON.parse(readFileSync(file)).secretSeed.slice(2), "hex") : randomBytes(32);
const miner = new Miner(new messages.Key(seed), new Text(flags.assets), flags.journal);
const server = createServer({ requestTimeout: 0 }, (request, response) => handle(miner, request, response));
server.on("checkContinue", (request, response) => handle(miner, request, response));
server.listen(Number(flags.port), "127.0.0.1", () => {
  console.log(`listening on 127.0.0.1:${server.address().port} as ${miner.key.address}`);
});
