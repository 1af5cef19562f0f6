"""Packed conversations of random tokens."""

import threading

import numpy as np

from fedgpt2.batch import Batch


def packed(rows, seq_len, vocabulary=257, seed=0):
    """A batch with a sequence for each of the `rows`, which list the lengths of questions and answers."""
    tokens = np.random.default_rng(seed).integers(1, vocabulary, (len(rows), seq_len + 1))
    learnt = np.zeros(tokens.shape, np.bool_)
    starts = np.zeros(tokens.shape, np.bool_)
    for row, conversations in enumerate(rows):
        end = 0
        for question, answer in conversations:
            starts[row, end] = True
            end += question + answer
            learnt[row, end - answer : end] = True
        starts[row, end : end + 1] = True
        tokens[row, end:] = 0
    return Batch(tokens, learnt, starts)


def unequal(seq_len):
    """Six sequences: with many targets, one, none, and with a conversation that fills it."""
    half = seq_len // 2
    rows = [[(2, 2), (3, half)], [(half, 1)], [(3, 0)], [(1, seq_len)], [(2, 1)] * 4, [(half, 3), (1, 2)]]
    return packed(rows, seq_len)


def with_long_ones(usual):
    """Six sequences, of which the second and the fifth are two and four times as long as the `usual` ones."""
    rows = [[(2, 2), (3, 1)], [(usual, usual + 1)], [(1, usual)], [(2, 1)], [(4 * usual - 1, 2)], [(1, 2), (2, 2)]]
    return packed(rows, 4 * usual).with_usual(usual)


def conversations(batch):
    """Yield the tokens and the loss mask of each conversation that has a target."""
    starts = np.flatnonzero(batch.starts)[1:]
    for tokens, learnt in zip(
        np.split(batch.tokens.ravel(), starts), np.split(batch.learnt.ravel(), starts), strict=True
    ):
        if learnt.any():
            yield tokens, learnt


def gradient_of(strategy, model, batch):
    """The result, and the gradient."""
    out = model.weights.empty_like()
    return strategy(model, batch, out=out, stop=threading.Event()), out


def error(found, wanted):
    """The relative distance of two vectors."""
    return float((found - wanted).norm() / wanted.norm())
