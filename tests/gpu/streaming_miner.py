"""A streaming miner with its workspace, and the least of a validator that sends it updates."""

import asyncio
import threading
from contextlib import nullcontext

import numpy as np
from msgspec import structs

from fedgpt2.miner.answer_encoding import HonestEncoder
from fedgpt2.miner.order_checks import Plan
from fedgpt2.miner.trainer import Trainer
from fedgpt2.miner.training_core import TrainingCore
from fedgpt2.model.network import random_weights
from fedgpt2.protocol.deal import Range
from fedgpt2.protocol.messages import Assignment
from fedgpt2.protocol.tensors import PREFIX
from fedgpt2.training import codec
from fedgpt2.training.algorithms import algorithm_of_order
from fedgpt2.training.weights.versions import WeightVersions
from tests.gpu.test_streaming_memory import DIGEST, streaming_order


class StreamingMiner:
    """Answers one order after another. Each has two sequences of `length` tokens, and a step for each."""

    def __init__(self, shape, workspace, strategy, optimizer, *, states, length):
        self.workspace = workspace
        self.core = TrainingCore(Trainer(workspace.gradient.device, strategy), workspace.own, workspace.gradient)
        self.versions = WeightVersions(
            random_weights(shape, 0), codec.get("fp32", "state"), codec.get("int4", "update")
        )
        order = streaming_order(optimizer)
        self._order = structs.replace(
            order, model=shape, ext=order.ext | {"log": order.ext["log"] | {"states": states}}
        )
        self._text = np.random.default_rng(0).integers(0, shape.vocab_size, (40, length + 1), np.uint16)
        self._encoder = HonestEncoder()
        self._round = 0
        self._first = 0  # sequence of the next order

    def answer(self, name, *, is_late=False, is_overtaking=False, stop=None):
        """Answer in the codec `name`, with a gradient unless that is a fragment's; return the digest of the answer.

        `is_late`: the validator ignores the answer, and orders the same sequences again.
        `is_overtaking`: the miner answers before it has the update of the last round.
        """
        self._round += 1
        order = self._next_order(name)
        held = self.workspace.replica.held if is_overtaking else None
        weights = self.workspace.latest if held else self._receive(order)
        windows = self._text[self._first : self._first + 2]
        stop = stop or threading.Event()
        _, blob = self.core.answer(order, DIGEST, nullcontext(weights), windows, self._encoder, stop, held=held)
        if held:
            self._receive(order)
            self.core.own.follow(
                self.workspace.latest, order.parent, self.core.own.optimizer.config, order.model.spec()
            )
        if not is_late:
            self._first += 2
            self._step(name, blob)
        return blob.ref.digest

    def _next_order(self, name):
        sequences = (Range(0, self._first, self._first + 2),)
        order = structs.replace(
            self._order,
            round=self._round,
            parent=self.versions.digest(),
            state=tuple(blob.ref for blob in self.versions.blobs()),
            assignment=Assignment(
                manifest=DIGEST, manifest_length=2, slot=0, pages=(), windows=(), sequences=sequences
            ),
            answer_codecs=(name,),
        )
        return order if name.startswith("fragment") else structs.replace(order, strategy="mean_gradient", ext={})

    def _receive(self, order):
        asyncio.run(self._feed(order))
        self.workspace.arrange(algorithm_of_order(order))
        return self.workspace.weights(order.parent)

    async def _feed(self, order):
        blobs = {blob.ref: blob for blob in self.versions.blobs()}
        for incoming in self.workspace.expect(Plan(order, DIGEST, order.model.schema()))[1:]:
            for part in blobs[incoming.ref].parts:
                incoming.feed(part)

    def _step(self, name, blob):
        weights, which = self.versions.weights, codec.get(name, "gradient")
        change = weights.empty_like()
        which.decode_into(which.open(blob.header[PREFIX:], weights.schema, blob.data.nbytes), blob.data, change.flat)
        weights.flat.sub_(change.flat, alpha=0.5)
        self.versions.change_codec(codec.get(name, "update"))
        self.versions.advance(change)
