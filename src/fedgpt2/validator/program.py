"""Lead a run: `lead` shows its way from the settings to the end."""

from collections.abc import Sequence
from contextlib import AsyncExitStack
from dataclasses import replace
from typing import TYPE_CHECKING

from fedgpt2.config import ValidatorConfig
from fedgpt2.config.defaults import with_profile
from fedgpt2.event_loop import Stop, Stopped, off_loop, until_stopped
from fedgpt2.model.device.selection import device_errors, prepare
from fedgpt2.model.pretrained.initial_model import with_size
from fedgpt2.network.link.axon_address import Address
from fedgpt2.network.link.mirror import open_store
from fedgpt2.network.link.own_addresses import reachable
from fedgpt2.protocol.identity.signing import Signer
from fedgpt2.protocol.identity.wallet import open_hotkey
from fedgpt2.reporting.observe.among_friends import is_among_friends
from fedgpt2.reporting.observe.observer import Both, Observer
from fedgpt2.reporting.observe.view import RunView
from fedgpt2.reporting.observe.waiting import announced
from fedgpt2.run.settings import change_notices, resolve_for_run
from fedgpt2.validator.checked_rounds import CheckedRounds
from fedgpt2.validator.direct_rounds import DirectRounds, DirectStart
from fedgpt2.validator.leader_start import Leadership, LeaderStart
from fedgpt2.validator.miners.invitation import public_place
from fedgpt2.validator.miners.invitation_upkeep import with_port_of_links
from fedgpt2.validator.miners.ports import addresses_of
from fedgpt2.validator.mode import Mode
from fedgpt2.validator.settings_check import check_names, check_sequence
from fedgpt2.validator.sites.startup import SitesStart
from fedgpt2.validator.startup import open_run
from fedgpt2.validator.training_loop import run_rounds

if TYPE_CHECKING:
    from fedgpt2.network.chain.subnet import Subnet

# The first that suits a run is its mode. Sites bring their own, since they are gathered before the run is built.
MODES: list[type[Mode]] = [
    DirectRounds,
    CheckedRounds,
]

_ALONE = Leadership()


async def lead(
    config: ValidatorConfig,
    stop: Stop,
    observer: Observer,
    subnet: "Subnet | None" = None,
    leadership: Leadership = _ALONE,
) -> bool:
    """Train until the run is over or `stop` is set; returns whether the run is over.

    `config`: after `with_sites`. `subnet` replaces the one that `config.chain` names. Raises a FedGPT2Error with a
    one-line message if the run cannot start or go on.
    """
    device = prepare(config.device, config.run.threads)
    config = replace(config, device=str(device)) if config.device == "auto" else config
    addresses = addresses_of(config)
    check_names(with_profile(config))
    if config.mirror.store:
        open_store(config.mirror, config.round.deadline)  # raises UsageError before the text is read
    if config.chain.netuid and not subnet:
        from fedgpt2.network.chain.subnet import open_subnet  # other runs load nothing of the chain

        subnet = await off_loop(open_subnet, config.chain)
    kind = _start_for(config, leadership)
    view = RunView()
    shown = observer
    observer = Both(view, shown)

    async with AsyncExitStack() as stack:
        stack.enter_context(device_errors(device))
        try:
            # the settings, and the data that decides the rest of them
            async with announced("loading the model", observer.waiting):
                typed = await until_stopped(stop, off_loop(with_size, config))
            config = await off_loop(resolve_for_run, typed)
            if is_among_friends(config):
                observer = _ForFriends(view, shown)
            data = await kind.open_data(config, stop, observer, leadership)
            stack.push_async_callback(off_loop, data.close)
            for line in await off_loop(change_notices, typed):  # only now, or they would bury a mistyped file name
                observer.detail(line)
            check_sequence(config, data.manifest)

            # the validator's key and its port; `open_listener` must see whether the user has chosen that
            is_local = all(address.loopback for address in addresses) and subnet is None
            signer = Signer(await off_loop(open_hotkey, config.wallet, create=is_local, notice=observer.explain))
            config = await off_loop(with_port_of_links, replace(config, validator=typed.validator))
            _say_addresses(config, addresses, signer, observer)

            # the run, its miners, and its rounds
            start = kind(
                signer=signer,
                device=device,
                stop=stop,
                observer=observer,
                term=leadership.tenure.term,
                typed=typed,
                leadership=leadership,
                subnet=subnet,
                view=view,
            )
            ctx, done = await stack.enter_async_context(open_run(await start.fit(config, data), data, start))
            suited = next(each for each in MODES if each.suits(ctx.config, leadership.machine))
            mode, recipients = await start.rounds(ctx, done, suited)
        except Stopped:
            if view.end is None:  # the run was not opened yet
                observer.notice("stopped before the first round")
            return False
        is_time_up = leadership.is_time_up
        return await run_rounds(ctx, done, observer, mode=mode, recipients=recipients, is_time_up=is_time_up) is None


def _start_for(config: ValidatorConfig, leadership: Leadership) -> type[LeaderStart]:
    if config.data.sites:
        return SitesStart
    return LeaderStart if leadership.machine is None else DirectStart


class _ForFriends(Both):
    """Keeps the lines on how the run works off the screens of people who need not know that."""

    def explain(self, line: str) -> None:
        self.detail(line)


def _say_addresses(config: ValidatorConfig, addresses: Sequence[Address], signer: Signer, observer: Observer) -> None:
    """Say what miners and followers must know of this validator."""
    if not all(address.loopback for address in addresses):
        observer.notice(f"miners accept this validator with --axon.validators {signer.hotkey}")
    if any(address.connects_itself for address in addresses):
        observer.notice(f"miners that connect themselves need --validator {signer.hotkey}@{public_place(config)}")
    if config.followers.port:
        place = Address(reachable(config.followers.host), config.followers.port)
        observer.notice(f"followers join with --follow {signer.hotkey}@{place}")
    if config.data.share:
        observer.explain(
            f"--data.share: miners that name this validator, {signer.hotkey}, get their training data from it"
        )
