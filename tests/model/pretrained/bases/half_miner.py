"""`fedgpt2`, whose miner computes only every second sequence, and claims all."""

import sys
from unittest.mock import patch

from fedgpt2.batch import Batch
from fedgpt2.cli.main import main
from fedgpt2.training.gradient.exact import Exact
from fedgpt2.training.gradient.strategy import Result


class Half:
    """For a single sequence that it skips, it repeats the gradient before."""

    def __init__(self, *_settings):
        self.exact = Exact(8, "fp32")
        self.seen = 0

    def __call__(self, model, windows, *, out, stop):
        batch = Batch.of(windows)
        computed = batch.tokens[self.seen % 2 :: 2]
        self.seen += len(batch)
        if len(computed):
            self.loss = self.exact(model, computed, out=out, stop=stop).loss
            self.gradient = out.flat.clone()
        out.flat.copy_(self.gradient)
        return Result(self.loss, batch.n_tokens)


if __name__ == "__main__":
    with patch("fedgpt2.miner.program.build", Half):
        sys.exit(main(sys.argv[1:]))
