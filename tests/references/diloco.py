"""Streaming DiLoCo on whole vectors, as docs/protocol.md and studies/streaming.md describe it."""

import copy
from dataclasses import dataclass
from functools import partial

import torch

from tests.references import plain
from tests.references.plain import ADAMW, Trainer, text_loss, trained_parameters, vector_of

_BLOCK = 64
_SPACING = {1: 1.596, 2: 0.996, 4: 0.335}  # of the levels, in multiples of a block's root mean square
_GAIN = {1: 1.4, 2: 1.13, 4: 1.0}  # by which a miner lengthens its answer


@dataclass(frozen=True)
class Settings:
    bits: int
    fragments: int = 6  # the last round exchanges all of them
    steps: int = 2  # of a miner in a round
    outer_momentum: float = 0.6
    proof: str = "exact"  # then each gradient is taken at rounded weights; `cheap`: at the miner's own

    @property
    def outer_lr(self):
        return 1 - self.outer_momentum / 4

    @property
    def damping(self):
        return (1 - self.outer_momentum) / self.outer_lr

    @property
    def decay_factor(self):
        return self.damping**0.5


def scheduled_rate(before, tokens, *, warmup, total):
    """Return the rate of a step on `tokens` tokens after `before`. It stays level, and then falls linearly."""
    rising = min(1.0, (before + tokens) / warmup)
    falling = min(1.0, 2 * (total - before) / (total - warmup))
    return ADAMW["lr"] * rising * (plain.MIN_LR_FACTOR + (1 - plain.MIN_LR_FACTOR) * falling)


def quantised(values, bits):
    """Round each block of a vector to the nearest of 2^bits even levels around zero."""
    blocks = torch.nn.functional.pad(values, (0, -len(values) % _BLOCK)).view(-1, _BLOCK)
    spacing = (_SPACING[bits] * blocks.square().mean(1).sqrt()).bfloat16().float()
    levels = spacing[:, None, None] * (torch.arange(2**bits) + 0.5 - 2 ** (bits - 1))
    nearest = (blocks[:, :, None] - levels).abs().flip(2).argmin(2)  # a value between two levels gets the higher one
    return levels.flip(2)[:, 0].gather(1, nearest).flatten()[: len(values)]


class Miner:
    def __init__(self, base, settings):
        self._settings = settings
        self._model = copy.deepcopy(base)
        momentum = min(ADAMW["momentum"], 1 - 1 / (0.8 * settings.fragments * settings.steps))
        self._trainer = Trainer(self._model, momentum, ADAMW["weight_decay"] * settings.decay_factor)
        self._origin = vector_of(base)  # its weights without the steps that it has not sent
        self._broadcast = vector_of(base)
        self._lost = torch.zeros_like(self._origin)

    def follow(self, broadcast):
        moved = vector_of(self._model) - self._origin + broadcast
        torch.nn.utils.vector_to_parameters(moved, trained_parameters(self._model))
        self._origin = broadcast.clone()
        self._broadcast = broadcast

    def train(self, sequences, lr):
        settings = self._settings
        for batch in sequences.tensor_split(settings.steps):
            model = (
                self._rounded(lr * settings.fragments * settings.steps) if settings.proof == "exact" else self._model
            )
            self._trainer.step(text_loss(model, batch), lr)

    def _rounded(self, reach):
        """Return the model at the broadcast weights plus its distance in 4 bits. Its own weights get the gradients."""
        named = sorted(self._model.named_parameters())
        sizes = [each.numel() for _, each in named]
        distances = quantised(vector_of(self._model) - self._broadcast, 4).split(sizes)
        weights = {}
        for (name, own), start, distance in zip(named, self._broadcast.split(sizes), distances, strict=True):
            rms = float(distance.square().mean().sqrt())
            rounded = start + (distance * reach / rms if rms > reach else distance)
            weights[name] = rounded.view_as(own) + (own - own.detach())
        return partial(torch.func.functional_call, self._model, weights)

    def answer(self, in_fragment):
        bits = self._settings.bits
        unsent = in_fragment * (self._origin - vector_of(self._model))
        sent = quantised(_GAIN[bits] * (unsent + in_fragment * self._lost), bits)
        self._origin -= unsent
        self._lost += unsent - sent
        return sent


def train(base, settings, rounds, *, works_ahead):
    """Return the broadcast weights after some `rounds`, each of which is a scheduled rate and each miner's sequences.

    `works_ahead`: whether a miner takes all steps of a round before it has that round's weights and rate.
    """
    miners = [Miner(base, settings) for _ in rounds[0][1]]
    weights = vector_of(base)
    broadcast = weights.clone()
    velocity = torch.zeros_like(weights)
    for index, (lr, orders) in enumerate(rounds):
        in_fragment = torch.arange(len(weights)) // _BLOCK % settings.fragments == index % settings.fragments
        in_fragment |= index == len(rounds) - 1
        change = torch.zeros_like(weights)
        for miner, sequences in zip(miners, orders, strict=True):
            if works_ahead and index:
                miner.train(sequences, rounds[index - 1][0])
                miner.follow(broadcast)
            else:
                miner.follow(broadcast)
                miner.train(sequences, lr)
            change += len(sequences) / sum(map(len, orders)) * miner.answer(in_fragment)

        velocity = torch.where(in_fragment, settings.outer_momentum * velocity + change, velocity)
        weights = weights - settings.outer_lr * in_fragment * (change + settings.outer_momentum * velocity)
        broadcast = broadcast + quantised(in_fragment * (weights - broadcast), settings.bits)
        if not index:  # these are the complete weights for newcomers
            broadcast = broadcast.bfloat16().float()
    return broadcast
