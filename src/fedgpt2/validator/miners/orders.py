"""Write the orders of a round: signed requests to compute a gradient on assigned text.

An order depends only on the settings, the plan of the round, the round, the attempt number, the model's digest,
the miner, its codecs, and its data. So a restarted validator that repeats an attempt
writes the same orders, with the same work ids, and miners answer with the gradients they already have.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import lru_cache, partial

from msgspec import UNSET, to_builtins

from fedgpt2.config import ValidatorConfig
from fedgpt2.data.corpus import local
from fedgpt2.data.dataset import DataSet
from fedgpt2.data.sampler import EpochSampler, OrderData, SlotSampler
from fedgpt2.errors import EmptyShareError
from fedgpt2.model.tokenizer.custom import CustomTokenizer
from fedgpt2.network.link.axon_address import parse
from fedgpt2.network.link.blobs import Blob
from fedgpt2.network.link.connected_miner import ConnectedMiner
from fedgpt2.network.link.interface import IssuedOrder
from fedgpt2.network.link.mirror import Mirror
from fedgpt2.protocol.deal import Deal, Range
from fedgpt2.protocol.digests import work_id
from fedgpt2.protocol.identity.signing import Signer
from fedgpt2.protocol.leadership import NO_TERM, Term
from fedgpt2.protocol.messages import (
    MANIFEST_CODEC,
    PAGE_CODEC,
    Assignment,
    BlobRef,
    Caps,
    Order,
)
from fedgpt2.training import codec
from fedgpt2.training.algorithms.interface import Instructions
from fedgpt2.training.optim.streaming_hyperparameters import rate_factor
from fedgpt2.types import Digest, Hotkey
from fedgpt2.validator.audit.budget import is_unaudited
from fedgpt2.validator.audit.friend_checks import trusts_friends
from fedgpt2.validator.audit.log_request import asking_for_log
from fedgpt2.validator.ranking.table import checks_exactly
from fedgpt2.validator.step.weights_snapshot import state_for

_ONE_GRADIENT = Instructions()

Piece = int | Range  # see `Assignment.pieces`

_REMEMBERED = 1 << 13  # pieces whose digests are kept


class SharedPages:
    """Training data as blobs, for `--data.share`; never held-out data. A piece is read again when it is sent."""

    def __init__(self, corpus: DataSet) -> None:
        self._corpus = corpus
        self._ref = lru_cache(_REMEMBERED)(lambda piece: self._blob(piece).ref)

    def refs(self, pieces: Iterable[Piece]) -> list[BlobRef]:
        """Return digest and length of each piece. Blocking. Raises CorpusError."""
        return [self._ref(piece) for piece in pieces]

    def readers(self, pieces: Iterable[Piece]) -> dict[Digest, Callable[[], Blob]]:
        """Return, by digest, a function that reads each piece. These functions block, and raise CorpusError."""
        return {Digest(self._ref(piece).digest): partial(self._blob, piece) for piece in pieces}

    def _blob(self, piece: Piece) -> Blob:
        tokens = self._corpus.rows([piece]) if isinstance(piece, Range) else self._corpus.slot_page(piece)
        return Blob.of(PAGE_CODEC, b"", memoryview(tokens.tobytes()))


class Documents:
    """The blobs that the orders of a run name beside the weights, and the key that signs these orders."""

    def __init__(self, data: DataSet, signer: Signer) -> None:
        self.signer = signer
        self.manifest = Blob.of(MANIFEST_CODEC, b"", memoryview(data.manifest.to_bytes()))
        self._log_seeds: dict[str, str] = {data.manifest.digest(): data.manifest.content_digest()}
        by_slots = data.slot_manifest or data.manifest
        self.slot_manifest = Blob.of(MANIFEST_CODEC, b"", memoryview(by_slots.to_bytes()))
        own = data.tokenizer.file if isinstance(data.tokenizer, CustomTokenizer) else None
        self.tokenizer = None if own is None else Blob.of(MANIFEST_CODEC, b"", memoryview(own))
        named = {blob.ref: blob for blob in (self.manifest, self.slot_manifest, self.tokenizer) if blob}
        self.documents = tuple(named.values())


class OrderBook(Documents):
    """Writes the orders of a run. It keeps no state between rounds, so `write` depends only on its arguments."""

    def __init__(
        self, config: ValidatorConfig, corpus: DataSet, signer: Signer, run_id: str, term: Term = NO_TERM
    ) -> None:
        super().__init__(corpus, signer)
        self.term = term
        self._config = config
        self._corpus = corpus
        self._pages = SharedPages(corpus)
        # no miner applies a model's chat template, so the operator's own get the tokens that it has made
        self._need_pages = {str(parse(axon)) for axon in config.axons.own} if corpus.manifest.must_be_sent else set()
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
        mirrors: Mapping[Hotkey, Mirror] | None = None,
        substitutes: Sequence[BlobRef] = (),
        logs: Mapping[Hotkey, int] | None = None,
        deal: Deal | None = None,
        brief: Mapping[Hotkey, Sequence[BlobRef]] | None = None,
    ) -> list[IssuedOrder]:
        """Write a signed order for each (miner, slot) in `chosen`, unless the slot has no text in this round.

        `number`, `attempt`: the round, and how often it was begun before.
        `parent`: the digest of the weights.
        `state`: references to the encoded weights.
        `instructions`: those of the round's training algorithm.
        `windows`: the number of sequences for each miner; None: `--data.windows` for all.
        `mirrors`: for the miners that may download the weights from one.
        `substitutes`: the complete weights for the miners that cannot read `state`.
        `logs`: the miners that must send a work log, with the tokens that each may have computed ahead.
        `deal`: the sequences of the epoch for the slots that it names; the others get their own shards.
        `brief`: what the orders of some miners name in place of `state`.

        Raises CorpusError if the text cannot be read, or if no slot has text.
        """
        corpus = self._corpus
        dealt = []
        for miner, slot in chosen:
            if deal and slot in deal.orders:
                data = EpochSampler(local(corpus), deal).order_data(slot)
            else:
                count = self._config.data.windows if windows is None else windows[miner.hotkey]
                next_tokens = instructions.next_tokens.get(miner.hotkey, 0) if miner.computes_ahead else 0
                data = SlotSampler(local(corpus)).order_data(
                    number, slot, count, next_tokens // corpus.manifest.seq_len
                )
            if data:
                dealt.append((miner, data))
        if chosen and not dealt:
            raise EmptyShareError(f"round {number}: none of the slots' shards holds text; lower --data.span")
        sizes = {miner.hotkey: (windows or {}).get(miner.hotkey, 1) for miner, _ in dealt}
        seq_len = corpus.manifest.seq_len
        host = next((miner.hotkey for miner, _ in dealt if is_unaudited(self._config, miner)), None)
        host_windows = (0, 0)
        if host and logs and trusts_friends(self._config):
            announced = logs.get(host, 0) // seq_len  # the others have begun their logs by that size
            host_windows = (announced or sizes[host], instructions.next_tokens.get(host, 0) // seq_len)
        orders = []
        for miner, data in dealt:
            named = (brief or {}).get(miner.hotkey) or state
            sent = state_for(miner, named, substitutes)
            shares_blobs = {*sent} <= {*named} and not miner.substitutes.state
            mirror = mirrors.get(miner.hotkey) if mirrors and shares_blobs and not miner.is_host else None
            # A miner that takes no URLs gets the public folder, even while the store fails, so that orders repeat.
            copies = mirror.public_folder if mirror and miner.reads_ext and not miner.downloads else ""
            # the checks of the others are compared with those of an unaudited miner, so it keeps their rate
            factor = 1.0 if is_unaudited(self._config, miner) else rate_factor(sizes[miner.hotkey], [*sizes.values()])
            own = instructions.with_rate(factor)
            order, pages = self._order(number, attempt, parent, sent, miner, data, own, copies)
            if logs and miner.hotkey in logs:
                states = (
                    miner.logs_states and checks_exactly(self._config.ranking) and not is_unaudited(self._config, miner)
                )
                seed = self._log_seeds.get(order.assignment.manifest, "")
                order = asking_for_log(
                    order, seq_len, logs[miner.hotkey], seed=seed, states=states, host_windows=host_windows
                )
            orders.append(self._issue(miner, order, pages, mirror))
        return orders

    def _order(
        self,
        number: int,
        attempt: int,
        parent: Digest,
        state: Sequence[BlobRef],
        miner: ConnectedMiner,
        data: OrderData,
        instructions: Instructions,
        mirror: str,
    ) -> tuple[Order, tuple[Piece, ...]]:
        """Return a miner's order, and the pages that it offers."""
        names = [instructions.answer_codec] if instructions.answer_codec else self._answer_codecs(miner)
        answer_codecs = [codec.get(name, "gradient") for name in names]
        longest = max(each.size_bounds(self._shape.schema())[1] for each in answer_codecs)
        offered = self._offered(miner, data.now)
        later = self._offered(miner, data.following)
        ext = {
            "mirror": mirror,
            "tokenizer": self.tokenizer and [self.tokenizer.ref.digest, self.tokenizer.ref.length],
            "pages": self._listed(offered),
            "ahead": data.following and self._ahead(data.following, later),
            "prefetch": list(data.prefetch),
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
            assignment=data.now,
            strategy=instructions.strategy,
            answer_codecs=tuple(each.name for each in answer_codecs),
            caps=Caps(answer_bytes=longest + self._config.limits.header_bytes),
            budget_seconds=self._config.round.deadline,
            ext={name: entry for name, entry in ext.items() if entry} | dict(instructions.ext) or UNSET,
        )
        return order, offered + later

    def _issue(self, miner: ConnectedMiner, order: Order, pages: Sequence[Piece], mirror: Mirror | None) -> IssuedOrder:
        envelope = self.signer.seal("order", order)
        tokens = order.n_windows * self._corpus.manifest.seq_len
        return IssuedOrder(
            miner, order, envelope, work_id(envelope.payload), tokens, self._pages.readers(pages), mirror
        )

    def _answer_codecs(self, miner: ConnectedMiner) -> list[str]:
        """Return the codec that the miner should answer in and, if it lacks that, its substitute."""
        substitute = miner.substitutes.gradient
        return [self._config.codec.gradient, *([substitute] if substitute else [])]

    def _offered(self, miner: ConnectedMiner, share: Assignment | None) -> tuple[Piece, ...]:
        allowed = self._config.data.share if miner.gets_text is None else miner.gets_text
        allowed = allowed or miner.axon in self._need_pages
        return share.pieces if share and allowed and miner.takes_pages else ()

    def _listed(self, pages: Sequence[Piece]) -> list[list[str | int]]:
        return [[ref.digest, ref.length] for ref in self._pages.refs(pages)]

    def _ahead(self, share: Assignment, offered: Sequence[Piece]) -> dict[str, object]:
        entry: dict[str, object] = {"pages": share.pages, "windows": share.windows, "blobs": self._listed(offered)}
        if share.sequences:
            entry["sequences"] = share.sequences
        return entry
