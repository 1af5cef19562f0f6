"""A subnet in the world: the fake chain, with a block every 12 seconds of the virtual clock."""

from collections import Counter
from functools import partialmethod
from unittest import mock

from fedgpt2.network.chain import subnet as client
from tests.network.chain.fake_chain import BLOCK_SECONDS, NETUID, FakeChain, offline_client

POLLS = 6  # that a validator needs in an epoch, with some to spare


class WorldSubnet:
    """The chain that `--chain.netuid` finds in `world`. Its first epoch begins now.

    `tempo`: blocks of an epoch. `rules`: further fields of `FakeChain`; the rate limits are scaled to the tempo.
    """

    def __init__(self, world, tempo=360, **rules):
        scaled = {"weights_rate_limit": tempo * 100 // 360, "serving_rate_limit": tempo * 50 // 360}
        self.chain = FakeChain(speed=1.0, block=10 * tempo, tempo=tempo, **scaled | rules)
        self.flags = {"chain.netuid": NETUID, "chain.network": "test"}
        if self.epoch_seconds < POLLS * 60:
            self.flags["chain.poll_seconds"] = self.epoch_seconds / POLLS
        world.patches.enter_context(offline_client(world.folder))

        class OnThisChain(_OnTheLoop):  # a class, because modules that are imported meanwhile name it in annotations
            __init__ = partialmethod(_OnTheLoop.__init__, substrate=self.chain)

        world.patches.enter_context(mock.patch.object(client, "Subnet", OnThisChain))
        world.patches.callback(setattr, self.chain, "speed", 0.0)  # or it would go on by the real clock

    def validate(self, machine, flags, stake=1000.0):
        """Start `fedgpt2 validator --chain.netuid`; its hotkey is registered with a permit, unless it is already."""
        self.register(machine, permit=True, stake=stake)
        return machine.validate(self.flags | flags)

    def mine(self, machine, flags=None, **parts):
        """Start `fedgpt2 miner --chain.netuid`, which publishes its axon; see `Machine.mine`."""
        self.register(machine)
        return machine.mine(self.flags | (flags or {}), **parts)

    def register(self, machine, **neuron):
        """Register the machine's hotkey, unless it is registered."""
        if all(each.hotkey != machine.hotkey for each in self.chain.neurons):
            self.chain.register(machine.hotkey, **neuron)

    def deregister(self, machine):
        """Give the machine's uid to a stranger; its program goes on."""
        self.chain.deregister(machine.hotkey)

    @property
    def epoch_seconds(self):
        return self.chain.tempo * BLOCK_SECONDS

    @property
    def seconds_left(self):
        """Until the present epoch ends, rounded up to whole blocks."""
        return self.chain.blocks_left * BLOCK_SECONDS

    @property
    def epochs(self):
        """For each epoch that has ended: its last `block`, the `weights` that the chain held, and the `pay`."""
        return self.chain.epochs

    def paid(self):
        """Return each hotkey's pay so far; the miners' pay in one epoch is 1."""
        paid = Counter()
        for epoch in self.epochs:
            paid.update(epoch.pay)
        return paid


class _OnTheLoop(client.Subnet):
    """Asks the chain on the world's loop, because a loop of its own would have a clock of its own."""

    async def _apart(self, work):
        return await self._connected(work)
