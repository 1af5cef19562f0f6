"""Write the orders of a round: signed requests to compute a gradient on assigned text.

An order depends only on the settings, the plan of the round, the round, the attempt number, the model's digest,
the miner, its codecs, and its slot (a number that decides its part of the text). So a restarted validator that repeats
an attempt writes the same orders, with the same work ids, and miners answer with the gradients they already have.
"""

from collections.abc import Mapping, Sequence

from msgspec import UNSET, to_builtins

from fedgpt2 import codec
from fedgpt2.audit.logs.parts import asking_for_log
from fedgpt2.config import ValidatorConfig
from fedgpt2.data.assignment import Assignment as Share
from fedgpt2.data.corpus import Corpus
from fedgpt2.errors import EmptyShareError
from fedgpt2.identity.signing import Signer
from fedgpt2.link.base import ConnectedMiner, IssuedOrder
from fedgpt2.link.blobs import Blob
from fedgpt2.link.client import parse
from fedgpt2.model.tokenizer.custom import CustomTokenizer
from fedgpt2.protocol.messages import (
    MANIFEST_CODEC,
    Assignment,
    BlobRef,
    Caps,
    Order,
)
from fedgpt2.protocol.round_record import TransferRecord
from fedgpt2.protocol.tensors import work_id
from fedgpt2.protocol.terms import NO_TERM, Term
from fedgpt2.types import Digest, Hotkey
from fedgpt2.validator.miners.agreement import state_for
from fedgpt2.validator.miners.pages import SharedPages
from fedgpt2.ways.base import Instructions

__all__ = ["OrderBook"]

_ONE_GRADIENT = Instructions()


class OrderBook:
    """Writes the orders of a run. It keeps no state between rounds, so `write` depends only on its arguments."""

    def __init__(
        self, config: ValidatorConfig, corpus: Corpus, signer: Signer, run_id: str, term: Term = NO_TERM
    ) -> None:
        self.signer = signer
        self.term = term
        self.manifest = Blob.of(MANIFEST_CODEC, b"", memoryview(corpus.manifest.to_bytes()))
        own = corpus.tokenizer.file if isinstance(corpus.tokenizer, CustomTokenizer) else None
        self.tokenizer = None if own is None else Blob.of(MANIFEST_CODEC, b"", memoryview(own))
        self.documents = tuple(filter(None, (self.manifest, self.tokenizer)))  # the blobs that every order names
        self._config = config
        self._corpus = corpus
        self._pages = SharedPages(corpus)
        # no miner applies a chat template, so the operator's own get the pages that it has made
        self._need_pages = {str(parse(axon)) for axon in config.axons.own} if corpus.manifest.template else set()
        self._run_id = run_id
        self._shape = config.model.shape

    def write(
        self,
        number: int,
        attempt: int,
        parent: Digest,
        state: Sequence[BlobRef],
        chosen: Sequence[tuple[ConnectedMiner, int]],
        instructions: Instructions = _ONE_GRADIENT,
        windows: Mapping[Hotkey, int] | None = None,
        mirror: str = "",
        substitutes: Sequence[BlobRef] = (),
        transfers: TransferRecord | None = None,
        logs: Mapping[Hotkey, int] | None = None,
    ) -> list[IssuedOrder]:
        """Write a signed order for each (miner, slot) in `chosen`, unless the slot has no text in this round.

        `parent`: digest of the weights; `state`: references to the encoded weights; `instructions`: those of the way
        of training; `windows`: for each miner, None: `--data.windows` for all; `mirror`: web address of
        copies of `state`; `substitutes`: the complete weights for the miners that cannot read `state`;
        `transfers`: the planned codecs; `logs`: the miners that must send a work log, with the tokens that each may
        have computed ahead.
        Raises CorpusError if the text cannot be read, or if no slot has text.
        """
        counts = {slot: self._config.data.windows if windows is None else windows[m.hotkey] for m, slot in chosen}
        shares = [self._share(number, slot, counts[slot]) for _, slot in chosen]
        for slot, count in counts.items():
            for later in (number, number + 1) if instructions.next_tokens else (number,):
                self._corpus.prefetch_next(later, [slot], max(1, count))
        dealt = [(miner, share) for (miner, _), share in zip(chosen, shares, strict=True) if share is not None]
        if chosen and not dealt:
            raise EmptyShareError(f"round {number}: none of the slots' pages holds text; lower --data.span")
        orders = []
        for miner, share in dealt:
            sent = state_for(miner, state, substitutes)
            copies = mirror if {*sent} <= {*state} and miner.reads_ext and not miner.substitutes.state else ""
            order, pages = self._order(number, attempt, parent, sent, miner, share, instructions, copies, transfers)
            if logs and miner.hotkey in logs:
                order = asking_for_log(order, self._corpus.manifest.seq_len, logs[miner.hotkey])
            orders.append(self._issue(miner, order, pages))
        return orders

    def _share(self, number: int, slot: int, windows: int) -> Share | None:
        try:
            return self._corpus.assign(number, slot, windows) if windows else None
        except EmptyShareError:
            return None

    def _order(
        self,
        number: int,
        attempt: int,
        parent: Digest,
        state: Sequence[BlobRef],
        miner: ConnectedMiner,
        share: Share,
        instructions: Instructions,
        mirror: str,
        transfers: TransferRecord | None,
    ) -> tuple[Order, tuple[int, ...]]:
        """Return a miner's order, and the pages that it offers."""
        names = [instructions.answer_codec] if instructions.answer_codec else self._answer_codecs(miner, transfers)
        answer_codecs = [codec.get(name, "gradient") for name in names]
        longest = max(each.size_bounds(self._shape.schema())[1] for each in answer_codecs)
        tokens = instructions.next_tokens.get(miner.hotkey, 0) if miner.computes_ahead else 0
        ahead = self._share(number + 1, share.slot, tokens // self._corpus.manifest.seq_len)
        offered, later = self._offered(miner, share), self._offered(miner, ahead)
        ext = {
            "mirror": mirror,
            "tokenizer": self.tokenizer and [self.tokenizer.ref.digest, self.tokenizer.ref.length],
            "pages": self._listed(offered),
            "ahead": ahead and {"pages": ahead.pages, "windows": ahead.windows, "blobs": self._listed(later)},
            "optimizer": instructions.optimizer if miner.reads_optimizer else None,
            "term": to_builtins(self.term) if miner.knows_terms and self.term != NO_TERM else None,
        }
        order = Order(
            run_id=self._run_id,
            round=number,
            attempt=attempt,
            sender=self.signer.hotkey,
            receiver=miner.hotkey,
            parent=parent,
            model=self._shape,
            state=tuple(state),
            assignment=self._assignment(share),
            strategy=instructions.strategy,
            local=instructions.local,
            answer_codecs=tuple(each.name for each in answer_codecs),
            caps=Caps(answer_bytes=longest + self._config.limits.header_bytes),
            budget_seconds=self._config.round.deadline,
            ext={name: entry for name, entry in ext.items() if entry} | dict(instructions.ext) or UNSET,
        )
        return order, offered + later

    def _issue(self, miner: ConnectedMiner, order: Order, pages: Sequence[int]) -> IssuedOrder:
        envelope = self.signer.seal("order", order)
        tokens = order.n_windows * self._corpus.manifest.seq_len
        return IssuedOrder(miner, order, envelope, work_id(envelope.payload), tokens, self._pages.readers(pages))

    def _answer_codecs(self, miner: ConnectedMiner, transfers: TransferRecord | None) -> list[str]:
        """Return the codec that the miner should answer in and, if it lacks that, its substitute."""
        finest, other = self._config.codec.finest.gradient, miner.substitutes.gradient
        if other:
            return [finest, other]
        planned = transfers.gradients[miner.hotkey] if transfers else finest
        return [finest if planned in miner.lacks else planned]

    def _offered(self, miner: ConnectedMiner, share: Share | None) -> tuple[int, ...]:
        allowed = self._config.data.share if miner.gets_text is None else miner.gets_text
        allowed = allowed or miner.axon in self._need_pages
        return share.pages if share and allowed and miner.takes_pages else ()

    def _listed(self, pages: Sequence[int]) -> list[list[str | int]]:
        return [[ref.digest, ref.length] for ref in self._pages.refs(pages)]

    def _assignment(self, share: Share) -> Assignment:
        return Assignment(
            manifest=self.manifest.ref.digest,
            manifest_length=self.manifest.ref.length,
            slot=share.slot,
            pages=share.pages,
            windows=share.windows,
        )
