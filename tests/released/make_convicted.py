"""Write 7f18a07-convicted.tar.xz: `PYTHONPATH=CHECKOUT/src python -m tests.released.make_convicted`.

CHECKOUT is a checkout of 7f18a07. Its programs run in the test world.
"""

import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path
from unittest import mock

from tests.world.library import Library
from tests.world.machines import play
from tests.world.test_friends import corrupt
from tests.world.test_groups import together, why_idle

ARCHIVE = Path(__file__).parent / "7f18a07-convicted.tar.xz"
FLAGS = {
    "model.preset": "1x1x8x16x300",
    "optimizer.batch": 128,
    "optimizer.first_batch": 128,
    "tokens": 10**7,
    "data.source": "text-160000.txt",
    "data.share": True,
    "run.patience": 0,
    "run.eval_windows": 8,
    "round.streaming": "on",
    "direct": "on",
}
HONEST, CONVICTED, STRANGER = "honest", "convicted", "stranger"  # the names of the miners


async def scene(world):
    """Two friends stream until one is convicted of flipped signs. Then a miner without a work log takes their place."""
    host = world.machine("host", 64, link=4).train(FLAGS)
    friends = [world.machine(name, 64).join(host) for name in (HONEST, CONVICTED)]
    await together(host, friends[-1], 12)
    corrupt(friends[-1], "flip", "true")
    assert await host.until(lambda: why_idle(friends[-1]), 100)
    await host.end()
    for friend in friends:
        await friend.end()
    host.train(FLAGS | {"round.streaming": "off"})
    world.machine(STRANGER, 64, link=4).join(host, {"gradient.log": "off"})
    await host.until(lambda: sum(bool(record.evidence.traces) for record in host.records) >= 3, 300)
    await host.end()


def main():
    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)
        Library(".").text()
        with mock.patch("fedgpt2.validator.step.evaluation._SAMPLE_TOKENS", 2):
            play(scene, ".", log=print)
        for name, flags in {"ranking": (), "replay": ("--replay",)}.items():
            with Path(f"host.{name}.json").open("w") as file:
                command = [sys.executable, "-m", "fedgpt2", "ranking", "--run.dir", "host", "--json", *flags]
                subprocess.run(command, stdout=file, check=True)
        for name in ("keys", "wallets", "logs", "miners"):  # the world writes them again
            shutil.rmtree(f"host/{name}")
        with tarfile.open(ARCHIVE, "w:xz", preset=9) as archive:
            for path in sorted(Path().glob("host*")):
                archive.add(path)


if __name__ == "__main__":
    main()
