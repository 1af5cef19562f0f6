"""A site's real code without its sockets, as a host of our own can drive it."""

import csv
import threading
from contextlib import closing, nullcontext
from dataclasses import replace

import msgspec
import numpy as np
import torch

from fedgpt2.config import Gradient, Lora, MinerConfig, MinerSource, Model, Privacy, ValidatorConfig
from fedgpt2.data.manifest import PROTECTED_SITES, SITES
from fedgpt2.data.packing.examples import Example
from fedgpt2.data.reading_rules import Reading
from fedgpt2.errors import PeerError
from fedgpt2.miner.answer_encoding import HonestEncoder
from fedgpt2.miner.site.answers import Site, SiteCore
from fedgpt2.miner.site.consent import Consent
from fedgpt2.miner.site.corpus import SiteFiles
from fedgpt2.miner.trainer import Trainer
from fedgpt2.model.chat.template import plain_template
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.network import build_network, random_weights
from fedgpt2.model.pretrained.export import write_model
from fedgpt2.model.pretrained.initial_model import sized, with_base
from fedgpt2.model.tokenizer.bpe_training import train_bpe
from fedgpt2.model.tokenizer.custom import CustomTokenizer
from fedgpt2.model.tokenizer.interface import END_OF_TEXT
from fedgpt2.protocol.deal import Range
from fedgpt2.protocol.messages import MANIFEST_CODEC, Assignment, BlobRef, Caps, Order
from fedgpt2.protocol.public_detail import public_detail
from fedgpt2.protocol.sites import SiteRequest
from fedgpt2.training.codec.masked import MASKED
from fedgpt2.training.gradient.registry import build
from fedgpt2.training.optim.diloco import OwnWeights
from fedgpt2.training.privacy.clipping import Clipper
from fedgpt2.validator.sites.manifest import manifest_for
from tests.model.families.models import save_model

CPU = torch.device("cpu")
HEX = "ab" * 32
CONTEXT = 64


def save_bases(folder):
    gpt2 = Model(f"2x2x16x{CONTEXT}x257")
    weights = FlatState(gpt2.shape.schema())
    weights.flat.normal_(std=0.3, generator=torch.Generator().manual_seed(0))
    write_model(folder / "gpt2", gpt2, CustomTokenizer(train_bpe([], 257), END_OF_TEXT), weights)
    return {"gpt2": folder / "gpt2", "llama": save_model(folder / "llama", max_position_embeddings=CONTEXT)}


def adapted(base, size=0.0, seed=0, rank=4):
    """Return a network with adapters on the folder `base`. Their second factors are random, and of this `size`."""
    shape = with_base(sized(Model(init=str(base)), Lora(rank))).shape
    weights = random_weights(shape, seed)
    for name, view in weights.views.items():
        if "lora_B" in name:
            view.normal_(generator=torch.Generator().manual_seed(seed)).mul_(size)
    return build_network(shape, weights)


def random_rows(count, seed=0, lengths=(6, 30)):
    """Return rows of random tokens below 200, whose last third is learnt."""
    draw = np.random.default_rng(seed)
    sizes = draw.integers(*lengths, count).tolist()
    return [Example(draw.integers(200, size=size, dtype=np.uint16), np.arange(size) >= size * 2 // 3) for size in sizes]


_CLIPPERS = {}


def clipper_for(model, precision, longest):
    """Return the same `Clipper` for all models of a shape on the CPU, since each tries its kernels for a second."""
    key = msgspec.json.encode(model.shape), precision, longest
    if key not in _CLIPPERS:
        _CLIPPERS[key] = Clipper(model, precision, longest)
    return _CLIPPERS[key]


def flat(tensors):
    return torch.cat([each.flatten() for each in tensors])


def saved(file, records):
    """Write `records` to a CSV file, and return its path."""
    with file.open("w", newline="") as opened:
        writer = csv.DictWriter(opened, list(records[0]))
        writer.writeheader()
        writer.writerows(records)
    return str(file)


class Served:
    """A site that reads `file`, and gets its orders as calls. `lines` are those of its screen.

    Its owner agrees to any terms, unless it has `agreed` ones.
    """

    def __init__(
        self,
        file,
        folder,
        shape,
        tokenizer,
        template=None,
        epsilon="8",
        seq_len=CONTEXT,
        *,
        signer=None,
        agreed=None,
        **reading,
    ):
        folder.mkdir(exist_ok=True)
        self.lines = []
        self._shape = shape
        self.read_with(tokenizer, template, seq_len)
        data = MinerSource(own=str(file), cache=str(folder / "cache"), **reading)
        config = MinerConfig(data=data, privacy=Privacy(epsilon), gradient=Gradient(precision="fp32"))
        config = replace(config, terms=agreed or config.terms)
        consent = Consent(folder, needs_protection=config.privacy.is_on)
        files = SiteFiles(config, consent, folder, self.lines.append, is_host=not agreed)
        self._site = Site(consent, files, folder, Reading(), signer)
        self.hotkey = signer.hotkey if signer else "site"
        self.failure = ""  # the last one, as its screen would show it
        trainer = Trainer(CPU, build(config.gradient, CPU))
        self._core = SiteCore(trainer, OwnWeights(), FlatState(shape.schema()), self._site)

    def read_with(self, tokenizer, template=None, seq_len=CONTEXT):
        """Name these in the orders from now on."""
        self._tokenizer = tokenizer
        self._manifest = manifest_for(ValidatorConfig(), tokenizer, template or plain_template(), seq_len)

    def sealed(self):
        """Seal its data, as a start does."""
        return self._site.corpus.sealing.present

    def __enter__(self):
        return self

    def __exit__(self, *_):
        with closing(self._site.corpus):
            pass

    def ask(self, request: SiteRequest, weights, number=1, sequences=None):
        """Return all that the site sends for an order: message and body, or a failure's reason and detail."""
        manifest = replace(self._manifest, scheme=SITES if request.terms.epsilon is None else PROTECTED_SITES)
        is_gradient = request.ask == "gradient"
        codec = MASKED if request.confirmations else "fp32"
        ranges = sequences or (Range(0, number - 1, number),)
        assignment = Assignment(
            manifest=manifest.digest(),
            manifest_length=len(manifest.to_bytes()),
            slot=0,
            pages=(),
            windows=(),
            sequences=ranges if is_gradient else msgspec.UNSET,
        )
        order = Order(
            run_id=HEX,
            round=number,
            attempt=0,
            sender="host",
            receiver=self.hotkey,
            parent=HEX,
            model=self._shape,
            state=(BlobRef(digest=HEX, length=1, codec="fp32"),),
            assignment=assignment,
            answer_codecs=(codec if is_gradient else MANIFEST_CODEC,),
            caps=Caps(answer_bytes=1 << 30),
            budget_seconds=60.0,
            ext={"site": msgspec.to_builtins(request)},
        )
        stop = threading.Event()
        file = memoryview(self._tokenizer.file) if manifest.own_tokenizer else None
        try:
            self._site.consent.check_order(order)
            batch = self._site.corpus.windows(order, manifest.to_bytes(), stop, tokenizer=file)
            message, blob = self._core.answer(order, HEX, nullcontext(weights), batch, HonestEncoder(), stop)
        except PeerError as error:
            self.failure = error.detail
            return error.reason, public_detail(error)
        return message, bytes(blob.data)
