"""Write single requests to a miner, right or wrong, each with the response that it must get."""

import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from types import MappingProxyType
from typing import Any, Literal

from fedgpt2.config import Model
from fedgpt2.protocol.messages import BlobRef, Kind, encode
from fedgpt2.tools.conformance.miner_under_test import Orders
from fedgpt2.training import codec
from fedgpt2.types import Digest

Json = dict[str, Any]  # a message that may be wrong, so it is none of `protocol.messages`
Required = Literal["reason", "refusal", "nothing"]
"""What the protocol requires of a response: exactly the expected one, a refusal for any reason, or nothing."""

STATE = "5a" * 32  # digest of weights that are never sent
_PRESET = "1x1x8x16"


@dataclass(frozen=True)
class Case:
    """A request and the expected response."""

    rule: str  # what is tested
    request: str  # as it is sent
    reason: str | None  # of the refusal, or of the signed failure in the response; None if the response has neither
    open: bool = False  # whether the response comes only after the next request
    section: str = ""  # of the document that has the rule
    required: Required = "reason"

    def only(self, required: Required) -> "Case":
        """Return the same case, of which the protocol requires less than the exact response."""
        return replace(self, required=required)

    def binds(self, *, refused: bool) -> bool:
        """Whether a miner must give the expected response, given that it has `refused` the request or not."""
        return self.required == "reason" or (self.required == "refusal" and not refused)


class RequestWriter:
    """Writes requests to one miner, each with a nonce of its own."""

    def __init__(self, orders: Orders, message_bytes: int, clock: Callable[[], int]) -> None:
        """`message_bytes`: size of the largest message that the miner accepts; `clock`: returns nanoseconds."""
        self.reads_ext = orders.miner.reads_ext
        self.message_bytes = message_bytes
        self.manifest = orders.corpus.manifest.to_bytes().decode()
        self._miner = orders.miner.hotkey
        self._orders = orders
        self._signer = orders.signer
        self._clock = clock

    def raw(
        self,
        rule: str,
        reason: str | None,
        line: str,
        headers: Mapping[str, str] = MappingProxyType({}),
        body: str = "",
    ) -> Case:
        """Write a request with only these headers. `line`: method and target."""
        lines = [f"{line} HTTP/1.1", "Host: miner", *(f"{name}: {value}" for name, value in headers.items())]
        return Case(rule, "\r\n".join([*lines, "", body]), reason)

    def signed(
        self,
        rule: str,
        reason: str | None,
        line: str,
        body: str = "",
        headers: Mapping[str, str] = MappingProxyType({}),
        *,
        age: float = 0,
    ) -> Case:
        """Write a signed request that is `age` seconds old.

        `headers` are added or replace others; an empty one removes the other.
        """
        method, target = line.split()
        signed_body, nonce = body.encode() if method == "POST" else b"", self._clock() - int(age * 1e9)
        own = self._signer.headers(method, target, signed_body, receiver=self._miner, nonce=nonce)
        if method in ("POST", "PUT"):
            own["Content-Length"] = str(len(body.encode()))
        if signed_body:
            own["Content-Type"] = "application/json"
        sent = {name: value for name, value in {**own, **headers}.items() if value}
        return self.raw(rule, reason, line, sent, body)

    def post(self, rule: str, reason: str | None, message: Json | str, route: str = "work", **envelope: str) -> Case:
        """Write a request that sends a message; `envelope` adds fields to its envelope, or replaces some."""
        kind: Kind = "order" if route == "work" else "receipt"
        payload = message if isinstance(message, str) else dumps(message)
        sealed = json.loads(encode(self._signer.seal_text(kind, payload))) | envelope
        return self.signed(rule, reason, f"POST /v1/{route}", dumps(sealed))

    def order(self) -> Json:
        """Return an order that is newer than those before."""
        length = codec.get("fp32", "state").longest_body(Model(_PRESET).shape.schema())
        state = BlobRef(digest=STATE, length=length, codec="fp32")
        order: Json = json.loads(self._orders.write(_PRESET, Digest("d" * 64), [state]).envelope.payload)
        return order


def dumps(message: Json) -> str:
    """Return the canonical JSON of a message."""
    return json.dumps(message, sort_keys=True, separators=(",", ":"), ensure_ascii=False)
