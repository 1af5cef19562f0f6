"""Write the orders (requests for a gradient) that test a miner, with the code of the validator."""

from collections.abc import Sequence
from dataclasses import replace

from fedgpt2.config import Codec, Data, Model, Ranking, Round, ValidatorConfig
from fedgpt2.config.training import EXACT
from fedgpt2.data.corpus import Corpus
from fedgpt2.data.manifest import EPOCHS
from fedgpt2.data.sources import open_corpus
from fedgpt2.network.link.base import ConnectedMiner, IssuedOrder
from fedgpt2.network.link.blobs import Blob
from fedgpt2.protocol.deal import Deal, Deck, Ranges
from fedgpt2.protocol.identity.signing import Signer
from fedgpt2.protocol.messages import MANIFEST_CODEC, BlobRef
from fedgpt2.training.algorithms.base import Instructions
from fedgpt2.types import Digest
from fedgpt2.validator.miners.orders import OrderBook

__all__ = ["Orders"]

_TEXT = Data(source="sample", max_slots=4, max_pages=2)
_SEQ_LEN = 16  # tokens that the model reads per window
_SEED = 7


class Orders:
    """The orders of one run to one miner. Each is for the round after the last one."""

    def __init__(self, signer: Signer, miner: ConnectedMiner, run_id: str) -> None:
        """Open the embedded text, to which all orders refer."""
        self.signer = signer
        self.miner = miner
        self._run_id = run_id
        self._round = 0
        self.divide_text()

    def divide_text(self, seed: int = _SEED, *, buffers: int = 0) -> None:
        """From now on, name the manifest with this `seed`. With a new one, the miner does not have that blob yet.

        `buffers`: the shuffle buffers of a manifest in data scheme 4; 0: it has scheme 1.
        """
        self.corpus = open_corpus(_TEXT, _SEQ_LEN, seed)
        if buffers:
            shuffled = replace(self.corpus.manifest, scheme=EPOCHS, released_scheme=1, buffers=buffers)
            self.corpus = Corpus(self.corpus.source, shuffled)
        self.manifest = Blob.of(MANIFEST_CODEC, b"", memoryview(self.corpus.manifest.to_bytes()))

    def write(
        self,
        preset: str,
        parent: Digest,
        state: Sequence[BlobRef],
        *,
        windows: int = 2,
        codec: str = "fp32",
        seconds: float = 600.0,
        log: bool = False,
        sequences: Ranges = (),
        instructions: Instructions | None = None,
    ) -> IssuedOrder:
        """Write and sign the next order.

        `preset`: size of the model; `parent`: digest of the weights; `state`: the encoded weights; `windows`: number of
        windows of text to assign; `codec`: encoding of the gradient; `seconds`: time limit for the answer;
        `log`: whether to ask for a work log; `sequences`: in data scheme 4, where they replace `windows`;
        `instructions`: for other work than a gradient. The log of streaming has states, if the miner offers them.
        """
        self._round += 1
        config = ValidatorConfig(
            model=Model(preset),
            data=replace(_TEXT, windows=windows),
            codec=Codec(gradient=codec),
            round=Round(deadline=seconds),
            ranking=Ranking(rule="verified", period=1, proof=EXACT),
        )
        book = OrderBook(config, self.corpus, self.signer, self._run_id)
        (issued,) = book.write(
            self._round,
            0,
            parent,
            state,
            [(self.miner, 0)],
            instructions or Instructions(),
            logs={self.miner.hotkey: 0} if log else None,
            deal=Deal({0: sequences}, Deck()) if sequences else None,
        )
        return issued
