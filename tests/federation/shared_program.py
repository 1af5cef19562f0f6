"""`fedgpt2` that shares memory even for a tiny model. Its validator has an emulated GPU, so that it speculates.

A miner prints a line for each speculation, and each blob that it moves over HTTP. The variable FAULT may
name a function of this file, which is called first.
"""

import dataclasses
import errno
import itertools
import os
import threading

import torch

from fedgpt2.cli.main import main as fedgpt2
from fedgpt2.config import conditions
from fedgpt2.miner import axon
from fedgpt2.miner.service import Miner
from fedgpt2.miner.speculation import Speculation
from fedgpt2.network.link.shared_memory.answers import SharedAnswers
from fedgpt2.system.storage import shared_memory
from fedgpt2.validator import leader_role
from fedgpt2.validator.step import evaluation
from tests.gpu import second_device


def main(argv):
    conditions._SHARED_PARAMETERS = 0
    evaluation._SAMPLE_TOKENS = 1
    if "cuda:0" in argv:
        second_device.install()
    _report()
    if fault := os.environ.get("FAULT"):
        globals()[fault]()
    return fedgpt2(argv)


def _report():
    send = axon.send_blob
    receive = axon.receive_blob
    settle = Speculation.settle

    def sending(request, blob, **limits):
        print(f"GET {blob.ref.codec}", flush=True)  # noqa: T201
        return send(request, blob, **limits)

    def receiving(request, incoming, **limits):
        print(f"PUT {incoming.ref.codec}", flush=True)  # noqa: T201
        return receive(request, incoming, **limits)

    async def settling(self, order):
        kept = await settle(self, order)
        print(f"speculation {'kept' if kept else 'dropped'} {order.round}", flush=True)  # noqa: T201
        return kept

    axon.send_blob = sending
    axon.receive_blob = receiving
    Speculation.settle = settling


def no_memory():
    """The system refuses segments."""

    def refuse(*_arguments):
        raise OSError(errno.ENOMEM, os.strerror(errno.ENOMEM))

    shared_memory.create_memfd = refuse


def other_bytes():
    """The miner signs its true gradient, but shares the opposite one, and waits for the candidate from that."""
    announce = SharedAnswers.announce
    speculate = Miner.speculate
    candidates = threading.Semaphore(0)
    rounds = itertools.count(1)

    def speculating(*arguments):
        candidates.release()
        return speculate(*arguments)

    def announcing(self, validator, work_id, codec, header, data):
        opposite = -torch.frombuffer(data, dtype=torch.float32)
        announce(self, validator, work_id, codec, header, opposite.numpy().data.cast("B"))
        if next(rounds) in (2, 3):
            candidates.acquire()
        return memoryview(bytes(data))  # speculation overwrites the original

    SharedAnswers.announce = announcing
    Miner.speculate = speculating


def strict_gate():
    """The loss gate halves the third step."""
    try_step = leader_role.try_step
    steps = []

    def trying(*arguments, **values):
        steps.append(step := try_step(*arguments, **values))
        return dataclasses.replace(step, lr=step.lr / 2) if len(steps) == 3 else step

    leader_role.try_step = trying
