"""Run `fedgpt2 validator --takeover.validators`: follow and lead in turn, as `takeover` decides."""

from contextlib import AbstractAsyncContextManager, closing
from dataclasses import dataclass, replace
from pathlib import Path

import torch

from fedgpt2.config import ValidatorConfig, path_of
from fedgpt2.config.defaults import with_profile
from fedgpt2.data.corpus import Tokenised
from fedgpt2.errors import UsageError
from fedgpt2.event_loop import Stop, off_loop
from fedgpt2.model.device.selection import device_errors, prepare
from fedgpt2.network.chain.subnet import Subnet, open_subnet
from fedgpt2.network.link.axon_address import Address
from fedgpt2.network.link.reverse_listener import ReverseListener
from fedgpt2.protocol.following import Progress
from fedgpt2.protocol.identity.signing import Signer
from fedgpt2.protocol.identity.wallet import open_hotkey
from fedgpt2.protocol.leadership import Term
from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.reporting.observe.observer import Both, Observer
from fedgpt2.run.ledger.ledger import Ledger
from fedgpt2.run.migration.manifest import KeepBest
from fedgpt2.run.settings import has_checkpoint
from fedgpt2.validator.context import RunContext
from fedgpt2.validator.followers.program import follow
from fedgpt2.validator.followers.roles import open_port, publishing
from fedgpt2.validator.followers.server import FollowerPort
from fedgpt2.validator.followers.takeover.candidate import (
    Candidate,
    Group,
    Role,
    election_for,
    group_of,
    open_candidate,
    play_roles,
)
from fedgpt2.validator.leader_start import Leadership
from fedgpt2.validator.miners.ports import addresses_of, open_listener
from fedgpt2.validator.miners.tenure import Tenure
from fedgpt2.validator.program import lead
from fedgpt2.validator.round_roles import RoundListener
from fedgpt2.validator.settings_check import check_names


async def switch_roles(
    config: ValidatorConfig, stop: Stop, observer: Observer, subnet: Subnet | None, keep_best: KeepBest | None = None
) -> None:
    """Follow or lead until the run is over or `stop` is set. Raises a FedGPT2Error if either cannot go on."""
    _check(config)
    device = prepare(config.device, config.run.threads)
    subnet = subnet or await off_loop(open_subnet, config.chain)
    signer = Signer(await off_loop(open_hotkey, config.wallet, create=False, notice=observer.notice))
    group = group_of(config.takeover, signer.hotkey, config.followers.port, config.wallet)
    election = election_for(config.takeover, group, signer, subnet)
    hotkeys = (*config.followers.hotkeys, *group.validators)
    wait = max(config.followers.wait_seconds, 2 * group.lease)  # so a leader that is cut off sends no receipts
    followers = replace(config.followers, port=group.followers_port, hotkeys=hotkeys, wait_seconds=wait)
    config, folder = replace(config, device=str(device), followers=followers), path_of("--run.dir", config.run.dir)
    progress, say = await off_loop(_progress_in, folder), observer.notice
    async with (
        open_listener(config, addresses_of(config), signer.hotkey) as miners_port,  # connected before a takeover
        open_port(config, signer, subnet, say) as followers_port,
        open_candidate(group, election, signer, host=followers.host, folder=folder, progress=progress, say=say) as own,
    ):
        say(f"listening on {followers.host}:{group.validators[group.me].port} for the other validators of this run")
        shown = Both(observer, _Tracker(own))
        player = _Player(
            config, config, group, own, signer, device, shown, subnet, miners_port, followers_port, keep_best
        )
        await play_roles(own, player.play, stop)


def _check(config: ValidatorConfig) -> None:
    if not config.takeover.validators:
        raise UsageError("--takeover.etcd: also name the validators that may lead, with --takeover.validators")
    if config.follow:
        raise UsageError("--follow: with --takeover.validators, a validator finds its leader itself; leave it out")
    if config.validator.invite:
        raise UsageError("--validator.invite cannot be used with --takeover.validators; name the miners with --axons")
    addresses_of(config)
    check_names(with_profile(config))  # now, because it may not lead for weeks


def _progress_in(folder: Path) -> Progress:
    """Return the round of the newest checkpoint, after which this validator could lead. Blocking."""
    if not has_checkpoint(folder):
        return Progress()
    with closing(Ledger(folder / "ledger.sqlite", reading=True)) as ledger:
        number = max((number for number, _ in ledger.checkpoints(1)), default=0)
        record = next((record for record in ledger.newest() if record.round <= number), None)
    return Progress(record.term or 0, number) if record else Progress()


class _Tracker(Observer):
    """Tells the candidate of each round."""

    def __init__(self, candidate: Candidate) -> None:
        self._candidate = candidate

    def round_done(self, record: RoundRecord) -> None:
        self._candidate.progress = Progress(record.term or 0, record.round)


@dataclass
class _Player:
    """What a validator keeps while its roles change."""

    given: ValidatorConfig  # as the operator gave them
    leading: ValidatorConfig  # with the training settings of the last leader
    group: Group
    candidate: Candidate
    signer: Signer
    device: torch.device
    observer: Observer
    subnet: Subnet | None
    miners_port: ReverseListener | None
    followers_port: FollowerPort | None
    keep_best: KeepBest | None
    tokenised: Tokenised | None = None  # the text that it has read as a follower

    async def play(self, role: Role, ended: Stop) -> bool:
        """See `takeover.candidate.Play`."""
        over = await (self._follow(role.term, role.leader, ended) if role.leader else self._lead(role.term, ended))
        self.candidate.progress = await off_loop(_progress_in, path_of("--run.dir", self.given.run.dir))
        return over

    async def _lead(self, number: int, ended: Stop) -> bool:
        candidate = self.candidate
        self.observer.announce(f"term {number}: this validator leads, after round {candidate.progress.round}")
        term = Term(number, tuple(self.group.validators))
        tenure = Tenure(term, lambda: candidate.role == Role(number), candidate.give_way)

        def listener(ctx: RunContext, _subnet: Subnet | None) -> AbstractAsyncContextManager[RoundListener]:
            return publishing(ctx, self.followers_port, self.observer.notice, candidate.is_successor)

        leadership = Leadership(tenure, self.miners_port, listener, keep_best=self.keep_best, tokenised=self.tokenised)
        return await lead(self.leading, ended, self.observer, self.subnet, leadership)

    async def _follow(self, number: int, leader: Address, ended: Stop) -> bool:
        self.observer.announce(f"term {number}: {leader.hotkey} leads")
        parts = self.given, leader, self.signer, self.device, ended, self.observer
        with device_errors(self.device):
            followed = await follow(*parts, subnet=self.subnet, port=self.followers_port, listener=self.miners_port)
        self.leading = followed.config if followed.round else self.leading
        self.tokenised = followed.tokenised
        return followed.over
