"""Single requests to a miner, and the reason for which it must refuse each. Some are wrong in two ways.

`fedgpt2 conformance` sends them to a running miner. `tests/golden/requests.json` has the same requests for fixed keys
and a fixed time, for authors of miners.
"""

import json
import re
from collections.abc import Callable, Iterator
from dataclasses import replace

from fedgpt2.model.tokenizer.gpt2 import GPT2_TOKENIZER
from fedgpt2.protocol.digests import blob_digest, work_id
from fedgpt2.protocol.identity.signing import content_digest
from fedgpt2.tools.conformance.request_writer import STATE, Case, RequestWriter, dumps

_HEX = "c1" * 32  # a digest or work id that names nothing
_INFO = f"/v1/info?challenge={_HEX}"
_POLL = f"GET /v1/work/{_HEX}"
_OTHER = "5GrwvaEF5zXb26Fz9rcQpDWS57CtERHpNehXCPcNoHGKutQY"  # an address of neither side
_PROXY = {"Via": "1.1 proxy"}
_WRONG_SIGNATURE = "0x" + "ab" * 64


def requests(to: RequestWriter) -> Iterator[Case]:
    """Yield all requests, to be sent in this order to one miner, each over a connection of its own.

    Each is written when it is needed, because a signature is valid for 10 seconds only.
    """
    for section, cases in _GROUPS:
        for case in cases(to):
            yield replace(case, section=f"docs/protocol.md#{section}")


def _routes(to: RequestWriter) -> Iterator[Case]:
    yield to.signed("A miner answers without a request for its info before", "unknown_work", _POLL)
    yield to.raw("The info", None, f"GET {_INFO}")
    for rule, line in {
        "Further query parameters": f"GET {_INFO}&x=1",
        "Percent-encoding": f"GET /v1/%69nfo?challenge={_HEX}",
        "A target in absolute form": f"GET http://miner{_INFO}",
    }.items():
        yield to.raw(rule, "bad_message", line).only("nothing")
    for rule, line in {
        "Upper-case hex": f"GET /v1/info?challenge={_HEX.upper()}",
        "HEAD, whose response has no body": f"HEAD {_INFO}",
        "No such route": "GET /v1/nothing",
    }.items():
        yield to.raw(rule, "bad_message", line)
    yield to.raw("The info, through a proxy", "forwarded", f"GET {_INFO}", _PROXY)
    for rule, line in {
        "An upper-case work_id": f"GET /v1/work/{_HEX.upper()}",
        "A further parameter of a poll": f"{_POLL}?wait=0&x=1",
        "A parameter that the route has not": f"DELETE /v1/work/{_HEX}?wait=0",
        "An upper-case digest": f"GET /v1/blobs/{_HEX.upper()}",
    }.items():
        yield to.signed(rule, "bad_message", line).only("refusal")


def _signatures(to: RequestWriter) -> Iterator[Case]:
    """Requests that break one of the numbered conditions of the section."""
    yield to.raw("A request without a signature", "bad_message", _POLL)
    zero = {"X-Bittensor-Nonce": "01790000000000000000"}
    yield to.signed("A nonce with a leading zero", "bad_message", _POLL, headers=zero).only("refusal")
    yield to.signed("A request through a proxy", "forwarded", _POLL, headers=_PROXY)
    yield to.signed("A request 11 s old", "stale_request", _POLL, age=11)
    yield to.signed("A request 3 s ahead", "stale_request", _POLL, age=-3)
    accepted = to.signed("A request", "unknown_work", _POLL)
    yield accepted
    yield replace(accepted, rule="The same request again", reason="replay")
    yield _forged(accepted, "The same request with a wrong signature", "replay")
    good = to.signed("The right signature: a refused request does not use up its nonce", "unknown_work", _POLL)
    yield _forged(good, "A wrong signature", "bad_signature")
    yield good
    other = {"Content-Digest": content_digest(b"other")}
    yield to.signed("Another body than Content-Digest says", "bad_signature", "POST /v1/work", "{}", other).only(
        "refusal"
    )
    without = {"Content-Digest": ""}
    yield to.signed("A body without Content-Digest is read", "bad_message", "POST /v1/work", "{}", without).only(
        "refusal"
    )
    yield to.signed("A POST of nothing", "bad_message", "POST /v1/work").only("refusal")
    yield to.signed("A POST without Content-Length", "wrong_length", "POST /v1/work", headers={"Content-Length": ""})
    long = {"Content-Length": str(to.message_bytes + 1)}
    yield to.signed("A message over message_bytes", "too_large", "POST /v1/work", headers=long)


def _precedence(to: RequestWriter) -> Iterator[Case]:
    """Requests that break two conditions: the first one counts."""
    wrong, other = {"X-Bittensor-Signature": _WRONG_SIGNATURE}, {"X-Bittensor-Receiver": _OTHER}
    unsigned = _PROXY | {"X-Bittensor-Signature": ""}
    yield to.signed("No such route, through a proxy", "bad_message", "GET /v1/nothing", headers=_PROXY)
    yield to.signed("No signature, through a proxy", "forwarded", _POLL, headers=unsigned)
    yield to.signed("Another receiver, and 11 s old", "wrong_receiver", _POLL, headers=other, age=11)
    yield to.signed("Another receiver, and a wrong signature", "wrong_receiver", _POLL, headers=other | wrong)
    yield to.signed("11 s old, and a wrong signature", "stale_request", _POLL, headers=wrong, age=11)


def _forged(case: Case, rule: str, reason: str) -> Case:
    """Return the same request with a wrong signature."""
    head, mark, rest = case.request.partition("X-Bittensor-Signature: ")
    return Case(rule, head + mark + _WRONG_SIGNATURE + rest[len(_WRONG_SIGNATURE) :], reason)


def _messages(to: RequestWriter) -> Iterator[Case]:
    whole = to.order()
    yield to.post("An unknown field in the envelope", "bad_message", whole, x="1")
    yield to.post("An unknown field in an order", "bad_message", whole | {"x": 1})
    for name in ("model", "assignment", "caps"):
        yield to.post(f"An unknown field in `{name}`", "bad_message", whole | {name: whole[name] | {"x": 1}}).only(
            "nothing"
        )
    (state,) = whole["state"]
    yield to.post("An unknown field in `state`", "bad_message", whole | {"state": [state | {"x": 1}]}).only("nothing")
    yield to.post("A repeated key", "bad_message", dumps(whole)[:-1] + ',"round":1}').only("nothing")
    yield to.post("An integer with a fraction", "bad_message", whole | {"round": 1.5})
    yield to.post("A budget of 0 s", "bad_message", whole | {"budget_seconds": 0})
    yield to.post("`ext` that is no object", "bad_message", whole | {"ext": 1})
    yield to.post("Another version, whatever its fields", "unsupported_version", '{"v":2,"x":1}').only("refusal")
    loose = json.dumps(to.order() | {"budget_seconds": 600}, indent=1)
    yield to.post("White space, keys in any order, 600 for 600.0", None, loose)
    extended = to.post("An object in `ext`", None, to.order() | {"ext": {"x": [1]}})
    yield extended if to.reads_ext else extended.only("nothing")
    posted = to.post("Any Content-Type", None, to.order())
    yield replace(posted, request=posted.request.replace("application/json", "text/plain"))


def _envelopes(to: RequestWriter) -> Iterator[Case]:
    """Orders that break condition 1, 2 or 3 of the section, then some that break two conditions."""
    whole, wrong = to.order(), {"signature": "ab" * 64}
    yield to.post("A receipt in place of an order", "bad_message", whole, kind="receipt")
    yield to.post("An order signed by another key than the request", "bad_signature", whole, signer=_OTHER)
    yield to.post("A wrong signature of an order", "bad_signature", whole, **wrong)
    yield to.post("An order of another sender", "bad_signature", whole | {"sender": _OTHER})
    yield to.post("An order for another miner", "wrong_receiver", whole | {"receiver": _OTHER})
    yield to.post("An unknown strategy", "unsupported_strategy", whole | {"strategy": "x"})
    yield to.post("A wrong signature, and another version", "bad_signature", '{"v":2}', **wrong)
    both = {"receiver": _OTHER, "strategy": "x"}
    yield to.post("Another miner, and an unknown strategy", "wrong_receiver", whole | both)
    both = {"strategy": "x", "model": whole["model"] | {"n_head": 0}}
    yield to.post("An unknown strategy, and no heads", "unsupported_strategy", whole | both)


def _models(to: RequestWriter) -> Iterator[Case]:
    """Orders that break condition 4 or 5."""
    whole = to.order()
    model, (state,) = whole["model"], whole["state"]
    for rule, change in {
        "No heads": {"n_head": 0},
        "Heads that do not divide the width": {"n_head": 3},
        "A vocabulary smaller than the tokeniser's": {"vocab_size": GPT2_TOKENIZER.size - 1},
    }.items():
        yield to.post(rule, "bad_message", whole | {"model": model | change}).only("refusal")
    huge = {"model": model | {"n_layer": 1000, "n_embd": 1 << 16}, "state": [state | {"length": 1 << 50}]}
    yield to.post("A model that is too large", "unsupported_model", whole | huge)
    odd, short = state | {"codec": "x"}, state | {"length": state["length"] // 2}
    yield to.post("Only an update of the weights", "unsupported_codec", whole | {"state": [state | {"base": _HEX}]})
    yield to.post("Weights in an unknown codec", "unsupported_codec", whole | {"state": [odd]})
    yield to.post("Weights of another length than the model's", "wrong_state", whole | {"state": [short]})
    both = {"model": model | {"n_head": 0}, "state": [odd]}
    yield to.post("No heads, and weights in an unknown codec", "bad_message", whole | both).only("refusal")


def _answers(to: RequestWriter) -> Iterator[Case]:
    """Orders that break condition 6 or 7."""
    whole = to.order()
    share, unknown = whole["assignment"], {"answer_codecs": ["x"]}
    (page,), (row,) = share["pages"], share["windows"]
    yield to.post(
        "A manifest of more than 8 MiB",
        "too_large",
        whole | {"assignment": share | {"manifest_length": (8 << 20) + 1}},
    )
    for rule, change in {
        "A page without a row of windows": {"pages": [page, page + 1]},
        "No windows at all": {"windows": [[]]},
        "A repeated page": {"pages": [page, page], "windows": [row, row]},
        "A repeated window": {"windows": [row + row]},
    }.items():
        yield to.post(rule, "wrong_assignment", whole | {"assignment": share | change})
    yield to.post("No known codec for the gradient", "unsupported_codec", whole | unknown)
    yield to.post("A gradient larger than `answer_bytes`", "too_large", whole | {"caps": {"answer_bytes": 1000}})
    both = unknown | {"assignment": share | {"windows": [row + row]}}
    yield to.post("A repeated window, and no known codec for the gradient", "wrong_assignment", whole | both)


def _newest(to: RequestWriter) -> Iterator[Case]:
    older, newest = to.order(), to.order()
    yield to.post("An order", None, newest)
    yield to.post("The same order again", None, newest)
    yield to.post("An older order", "stale_order", older)
    yield to.post("Another order of the same round", "stale_order", newest | {"budget_seconds": 601.0})
    both = older | {"answer_codecs": ["x"]}
    yield to.post("An older order, and no known codec for the gradient", "unsupported_codec", both)
    yield to.post("An older round of a newer attempt", None, older | {"attempt": 1})


def _blobs(to: RequestWriter) -> Iterator[Case]:
    order = to.order() | {"attempt": 2}
    put = f"PUT /v1/blobs/{order['assignment']['manifest']}"
    yield to.post("An order", None, order)
    yield to.signed("A blob that the order does not name", "unknown_blob", f"PUT /v1/blobs/{_HEX}", "{}")
    yield to.signed("A blob that is no answer", "unknown_blob", f"GET /v1/blobs/{_HEX}")
    yield to.signed("A blob without its last byte", "wrong_length", put, to.manifest[:-1])
    yield to.signed("Other bytes than the digest says", "digest_mismatch", put, to.manifest.replace("7", "8"))
    yield to.signed("The manifest", None, put, to.manifest)
    yield to.signed("Nothing, for a blob already held", "wrong_length", put)
    yield to.signed("A blob already held", "wrong_length", put, to.manifest)
    work = work_id(dumps(order))
    yield replace(
        to.signed("A poll that is open when the order is cancelled", "cancelled", f"GET /v1/work/{work}?wait=30"),
        open=True,
    )
    yield to.signed("Cancelling the order", None, f"DELETE /v1/work/{work}")
    yield to.signed("A cancelled order", "unknown_work", f"GET /v1/work/{work}?wait=0")
    yield to.signed("Cancelling it again", "unknown_work", f"DELETE /v1/work/{work}")


def _manifests(to: RequestWriter) -> Iterator[Case]:
    order, manifest = to.order() | {"attempt": 3}, re.sub('"seed":[0-9]+', f'"seed":{2**53}', to.manifest)
    digest = blob_digest(manifest.encode())
    order["assignment"] |= {"manifest": digest, "manifest_length": len(manifest)}
    yield to.post("An order with a seed of 2^53 in its manifest", None, order)
    yield to.signed("That manifest", None, f"PUT /v1/blobs/{digest}", manifest)
    rule = "The state, once the manifest is refused: the miner reads no byte of it"
    headers = {"Content-Length": str(order["state"][0]["length"]), "Expect": "100-continue"}
    yield to.signed(rule, "wrong_manifest", f"PUT /v1/blobs/{STATE}", headers=headers).only("nothing")


def _runs(to: RequestWriter) -> Iterator[Case]:
    order = to.order() | {"attempt": 4}
    other = to.order() | {"run_id": blob_digest(order["run_id"].encode())}
    yield to.post("An order", None, order)
    rule = "An order of another run, while the validator waits for the first one"
    yield to.post(rule, "busy", other).only("nothing")
    yield to.signed("Cancelling the first one", None, f"DELETE /v1/work/{work_id(dumps(order))}").only("nothing")
    yield to.post("The order of the other run again", None, other)
    yield to.signed("Cancelling it", None, f"DELETE /v1/work/{work_id(dumps(other))}")


def _receipts(to: RequestWriter) -> Iterator[Case]:
    order = to.order()
    receipt = {name: order[name] for name in ("v", "run_id", "round", "sender", "receiver")}
    receipt |= {"work_id": _HEX, "status": "admitted", "applied": True, "model": _HEX, "ledger_head": _HEX}
    numbers = ("rating_before", "sigma_before", "rating_after", "sigma_after", "reliability", "share", "weight")
    ranking = {"verdict": "own", **dict.fromkeys(numbers, 1.0)}
    for rule, wrong in (
        ("A weight above 1", {"weight": 1.5}),
        ("A weight below 0", {"weight": -0.5}),
        ("An unknown field in `ranking`", {"ranking": ranking | {"x": 1}}),
    ):
        yield to.post(rule, "bad_message", receipt | wrong, "receipts").only("nothing")
    for rule, reason, change in (
        ("A receipt for another miner", "wrong_receiver", {"receiver": _OTHER}),
        ("A receipt of another sender", "bad_signature", {"sender": _OTHER}),
        ("A receipt for an order that the miner does not have", None, {"ranking": ranking}),
        ("The same receipt with a new signature", None, {"ranking": ranking}),
    ):
        yield to.post(rule, reason, receipt | change, "receipts")


_GROUPS: tuple[tuple[str, Callable[[RequestWriter], Iterator[Case]]], ...] = (
    ("routes", _routes),
    ("signed-requests", _signatures),
    ("signed-requests", _precedence),
    ("messages", _messages),
    ("rules-of-an-order", _envelopes),
    ("rules-of-an-order", _models),
    ("rules-of-an-order", _answers),
    ("rules-of-an-order", _newest),
    ("blobs", _blobs),
    ("rules-of-an-order", _manifests),
    ("rules-of-an-order", _runs),
    ("routes", _receipts),
)
