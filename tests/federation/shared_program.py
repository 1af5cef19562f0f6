"""`fedgpt2` that shares memory even for a tiny model. With `--device cuda:0`, it has an emulated GPU.

A miner prints a line for each blob that it moves over HTTP. The variable FAULT may name a function of this file,
which is called first.
"""

import errno
import os

import torch

from fedgpt2.cli.main import main as fedgpt2
from fedgpt2.config import conditions
from fedgpt2.miner import axon
from fedgpt2.network.link.shared_memory.answers import SharedAnswers
from fedgpt2.system.storage import shared_memory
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

    def sending(request, blob, **limits):
        print(f"GET {blob.ref.codec}", flush=True)  # noqa: T201
        return send(request, blob, **limits)

    def receiving(request, incoming, **limits):
        print(f"PUT {incoming.ref.codec}", flush=True)  # noqa: T201
        return receive(request, incoming, **limits)

    axon.send_blob = sending
    axon.receive_blob = receiving


def no_memory():
    """The system refuses segments."""

    def refuse(*_arguments):
        raise OSError(errno.ENOMEM, os.strerror(errno.ENOMEM))

    shared_memory.create_memfd = refuse


def other_bytes():
    """The miner signs its true gradient, but shares the opposite one."""
    announce = SharedAnswers.announce

    def announcing(self, validator, work_id, codec, header, data):
        opposite = -torch.frombuffer(data, dtype=torch.float32)
        announce(self, validator, work_id, codec, header, opposite.numpy().data.cast("B"))
        return data

    SharedAnswers.announce = announcing
