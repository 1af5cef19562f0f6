"""Which newcomers must wait for their download? A host at home sends the weights to two at a time.

Its uplink is the limit, so all of them together would take as long. But the first could then work only with the last,
and no download would show the speed of a miner's own link.
"""

from collections.abc import Collection, Sequence

from fedgpt2.network.link.base import ConnectedMiner
from fedgpt2.protocol.miner_status import MinerStatus
from fedgpt2.types import Hotkey
from fedgpt2.validator.plan.membership import Membership, Weights

__all__ = ["DOWNLOADS", "queued"]

DOWNLOADS = 2  # at a time, so that one on a slow link does not leave the uplink idle


def queued(miners: Sequence[ConnectedMiner], membership: Membership, min_miners: int) -> Collection[Hotkey]:
    """Return those of the connected `miners` that get no order yet, because others download the complete weights.

    Nobody waits in a run without a host, or with a mirror, or if fewer than `min_miners` would be left.
    """
    if membership.rules.mirror or not any(miner.is_host for miner in miners):
        return ()
    connected = {miner.hotkey for miner in miners}
    members = {miner.hotkey: membership.member(miner.hotkey, connected) for miner in miners if not miner.loopback}
    lacking = [
        hotkey
        for hotkey, member in members.items()
        if member.status is MinerStatus.JOINING and membership.weights(member) is Weights.NONE
    ]
    # those that have begun go on; the others follow in the order of their arrival, and then those that had their trial
    lacking.sort(key=lambda key: (not members[key].has_begun, members[key].exclusions))
    room = max(DOWNLOADS, min_miners - (len(miners) - len(lacking)))
    return lacking[room:]
