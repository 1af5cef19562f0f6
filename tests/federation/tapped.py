"""`fedgpt2`, but it writes all that it encrypts and decrypts to `$TAP`, in a file for each connection and direction.

While the file `$TROUBLE` exists, round 2 ends the miner with an error that quotes it. Templates get a past date.
"""

import os
import ssl
from datetime import date
from itertools import count
from pathlib import Path
from types import SimpleNamespace

from fedgpt2.cli import main as cli
from fedgpt2.miner.training_core import TrainingCore
from fedgpt2.model.pretrained import chat_template

_NUMBERS = count()


class _Tapped(ssl.SSLObject):
    def read(self, size=1024, buffer=None):
        result = super().read(size, buffer)
        self._keep("received", result if buffer is None else buffer[:result])
        return result

    def write(self, data):
        self._keep("sent", data)
        return super().write(data)

    def _keep(self, direction, data):
        number = vars(self).setdefault("number", next(_NUMBERS))
        with Path(os.environ["TAP"], f"{os.getpid()}-{number}.{direction}").open("ab") as file:
            file.write(data)


def main(argv):
    answer = TrainingCore.answer
    trouble = Path(os.environ["TROUBLE"])

    def failing(core, order, *further):
        if order.round == 2 and trouble.exists():
            raise ValueError(trouble.read_text())
        return answer(core, order, *further)

    TrainingCore.answer = failing
    if "TAP" in os.environ:
        ssl.SSLContext.sslobject_class = _Tapped
    chat_template.date = SimpleNamespace(today=lambda: date(2020, 2, 29))
    return cli.main(argv)
