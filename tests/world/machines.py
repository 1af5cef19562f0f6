"""The world, and the real programs on its machines."""

import asyncio
import contextvars
import inspect
import random
import re
import time
from contextlib import ExitStack, asynccontextmanager, nullcontext
from dataclasses import replace
from functools import partial, partialmethod
from pathlib import Path
from types import SimpleNamespace
from typing import NamedTuple
from unittest import mock

import bittensor_core
import torch
from aiohttp import connector, web

from fedgpt2 import event_loop
from fedgpt2.api.automatic_export import export_at_end
from fedgpt2.api.own_miner import LocalMachine
from fedgpt2.api.settings import from_python
from fedgpt2.api.train import programs_of
from fedgpt2.api.validator import serve_validator
from fedgpt2.batch import Batch
from fedgpt2.config import MinerConfig, TrainConfig, ValidatorConfig, Wallet, conditions
from fedgpt2.config.network import is_loopback
from fedgpt2.config.programs import JoinConfig
from fedgpt2.event_loop import Stop, Stopped, Threads, until_stopped
from fedgpt2.miner import program as miner_program
from fedgpt2.miner.kept_states import KeptStates
from fedgpt2.miner.program import run_miner
from fedgpt2.miner.site import answers as site_answers
from fedgpt2.network.link import axon_address, axon_client
from fedgpt2.protocol.identity.wallet import site_wallet
from fedgpt2.protocol.messages import MANIFEST_CODEC, PAGE_CODEC
from fedgpt2.reporting.observe.observer import Observer
from fedgpt2.reporting.observe.view import RunView
from fedgpt2.run import directory
from fedgpt2.setting_fields import part_of
from fedgpt2.system import machine_identity as identity
from fedgpt2.system.free_ports import free_ports
from fedgpt2.training.gradient.exact import Exact
from fedgpt2.training.optim.flat_optimizer import FlatOptimizer
from fedgpt2.training.privacy import clock as site_clock
from fedgpt2.validator.step.best_weights import BestWeights
from fedgpt2.validator.step.evaluation import Evaluation
from tests.support.precision import without_bf16
from tests.support.sites import code_in
from tests.world.clock import Clock, VirtualLoop, Workers, spend
from tests.world.hardware import FORWARD, FORWARD_WITH_BASE, Network, Resource, Site

HOME = 40_000  # bytes a second up: 20 Mbit/s, scaled as the adapters of a 1B model to the test's 160,000 parameters
ASYMMETRY = 5  # a link downloads so many times as fast as it uploads
START_SECONDS = 3.0  # of the process of the host's own miner
HOME_PARAMETERS = 160_000  # the tensors of a drawn group travel as slowly as if it trained so many
REMOTE = "127.0.0.2"  # the host of all axons: on loopback, but a validator takes it for another machine

_machine = contextvars.ContextVar("machine")
_tensor_for = contextvars.ContextVar("tensor_for")  # the site to which a tensor is being uploaded


def play(scene, folder, seed=0, log=None):
    """Run the coroutine function `scene(world)` in `folder`, and return its result.

    `log` gets a line for each notice and round.
    """
    world = World(Path(folder), log)
    clock = Clock()
    workers = Workers()
    streams = {}

    def secret(_source, size):  # one stream for each size, so that the temporary names of a cold cache change no key
        return streams.setdefault(size, random.Random(seed)).randbytes(size)  # noqa: S311

    async def run_blocking(threads, function, /, *args, **kwargs):
        return await workers.run(threads, function, *args, **kwargs)

    def connect(sock, address):
        return world.network.connect(_machine.get().site, sock, address)

    replaced = [
        (time, "monotonic", clock.monotonic),
        # a module that imports `monotonic` by name would keep the real clock; this one closes idle connections by it
        (connector, "monotonic", clock.monotonic),
        (Threads, "run", run_blocking),
        (axon_address, "is_loopback", _is_here),
        (conditions, "is_loopback", _is_here),
        (random.SystemRandom, "randbytes", secret),
        (directory, "_evaluation_key", inspect.unwrap(directory._evaluation_key)),  # the seed decides, not the folder
        (KeptStates, "close", partialmethod(_unless_killed, KeptStates.close)),
        (identity, "_identity", lambda: str(id(present_machine().site))),
        (BestWeights, "keep", partialmethod(_noting_best, BestWeights.keep)),
        (FlatOptimizer, "update", partialmethod(_timed_step, FlatOptimizer.update)),
        (FlatOptimizer, "step", partialmethod(_timed_step, FlatOptimizer.step)),
        (directory.RunDirectory, "save", partialmethod(_timed_save, directory.RunDirectory.save)),
        (axon_client.AxonClient, "put_blob", partialmethod(_announced_put, axon_client.AxonClient.put_blob)),
        (axon_client._Upload, "write", partialmethod(_paced_write, axon_client._Upload.write)),
        (axon_client.AxonClient, "get_blob", partialmethod(_announced_get, axon_client.AxonClient.get_blob)),
        (Exact, "_compute", partialmethod(_timed_gradient, Exact._compute)),
        (Evaluation, "loss_of", partialmethod(_timed_loss, Evaluation.loss_of)),
        (Evaluation, "parts_of", partialmethod(_timed_loss, Evaluation.parts_of)),
        (Evaluation, "factors", partialmethod(_timed_loss, Evaluation.factors)),
        (site_clock, "wait", _timed_wait),
        (miner_program, "silence", nullcontext),  # all machines share the loop
        (site_answers, "part_losses", partial(_timed_site_loss, site_answers.part_losses)),
    ]
    with world.patches as stack:
        for owner, name, value in replaced:
            stack.enter_context(mock.patch.object(owner, name, value))
        for module in ("program", "leader_start"):
            stack.enter_context(
                mock.patch(f"fedgpt2.validator.{module}.open_store", side_effect=lambda *_: world.bucket)
            )
        stack.enter_context(without_bf16())  # a seed must not depend on the speed of the real CPU
        stack.callback(workers.close)
        with asyncio.Runner(loop_factory=lambda: VirtualLoop(clock, connect)) as runner:
            return runner.run(world.stage(scene))


def _is_here(host):
    return host != REMOTE and is_loopback(host)


def present_machine():
    """Return the machine whose program is calling."""
    return _machine.get()


def _unless_killed(owner, method):
    if not present_machine().site.is_cut_off:  # a cancelled program still runs its clean-up
        method(owner)


def _computed(batch):
    """Return the tokens that take time, of which a long sequence has more than it counts for."""
    return int(batch.lengths.sum())


def _timed_gradient(strategy, compute, model, pieces, precision, note, out, stop, *more):
    machine = _machine.get()
    if machine.sends_junk:
        spend(partial(asyncio.sleep, 0.001))
        for piece in range(len(pieces)):
            note(piece, out.flat.normal_(generator=machine.noise), 1.0)
        out.flat.div_(out.flat.norm())
        return torch.ones(()), False
    if machine.is_cold and machine.costs.first_gradient:
        spend(partial(asyncio.sleep, machine.costs.first_gradient))
    machine.is_cold = False
    spend(partial(machine.device.use, sum(map(_computed, pieces)) + machine.costs.pass_tokens * len(pieces), stop))
    result = compute(strategy, model, pieces, precision, note, out, stop, *more)
    if machine.sends_nan:
        out.flat[-1] = torch.nan
    return result


def _timed_loss(evaluation, compute, weights, windows, *more):
    forward = FORWARD_WITH_BASE if evaluation._model.shape.lora else FORWARD
    stop = next((each for each in more if isinstance(each, Stop)), None)
    spend(partial(_machine.get().device.use, forward * _computed(Batch.of(windows)), stop))
    return compute(evaluation, weights, windows, *more)


def _timed_wait(deadline, check):
    spend(partial(asyncio.sleep, deadline - time.monotonic()))
    check()


def _timed_site_loss(compute, model, batch, *more, **named):
    forward = FORWARD_WITH_BASE if model.shape.lora else FORWARD
    spend(partial(_machine.get().device.use, forward * _computed(batch)))
    return compute(model, batch, *more, **named)


async def _announced_put(axon, put, blob, have):
    is_tensor = blob.ref.codec not in (PAGE_CODEC, MANIFEST_CODEC)
    _tensor_for.set(_site_of(axon, present_machine()) if is_tensor else None)
    await put(axon, blob, have)


async def _paced_write(upload, write, writer):
    here = present_machine()

    async def write_piece(piece):
        await writer.write(piece)
        upload._count(len(piece))
        upload.progress()

    if (target := _tensor_for.get(None)) is None:
        await write(upload, writer)
        return
    upload._begun = True
    upload.progress()
    for part in upload._slices:
        await here.world.network.send_tensor(here.site, target, part, write_piece)


async def _announced_get(axon, get, incoming):
    here = present_machine()
    here.world.network.announce(_site_of(axon, here), here.site, incoming.ref.length - incoming.have)
    return await get(axon, incoming)


def _site_of(axon, caller):
    return next((each.site for each in caller.world.machines if each.hotkey == axon.receiver), caller.site)


def _timed_step(optimizer, step, *args, **kwargs):
    machine = present_machine()
    if machine.costs.step_tokens:
        spend(partial(machine.device.use, machine.costs.step_tokens))
    return step(optimizer, *args, **kwargs)


def _timed_save(run_directory, save, *args):
    if seconds := present_machine().costs.checkpoint:
        spend(partial(asyncio.sleep, seconds))
    return save(run_directory, *args)


def _noting_best(best, keep, state):
    keep(best, state)
    machine = present_machine()
    machine.best_losses.append((machine.world.now, state.loss))


class Costs(NamedTuple):
    """What a machine spends besides its passes through the model."""

    first_gradient: float = 0.0  # seconds, in which a program allocates memory and loads libraries
    step_tokens: float = 0.0  # that take as long as an optimizer step
    checkpoint: float = 0.0  # seconds
    pass_tokens: float = 0.0  # that take as long as the fixed part of a pass, of which a work log needs one a part


class World:
    def __init__(self, folder, log):
        self.folder = folder
        self.log = log
        self.network = Network()
        self.machines = []
        self.errors = []  # of tasks that nobody awaits
        self.failures = []  # of programs that have ended with an exception
        self.bucket = None
        self.patches = ExitStack()  # which last as long as the world

    @property
    def now(self):
        return time.monotonic()

    def machine(self, name, speed=1000.0, link=1.0, site=None):
        """`speed`: tokens a second; `link`: in multiples of a home link; `site`: that of another machine."""
        site = site or Site(link * HOME, link * HOME * ASYMMETRY)
        self.machines.append(Machine(self, name, Resource(speed), site))
        return self.machines[-1]

    async def mirror(self, host):
        """Start a bucket in a data centre, and return the flags with which `host` uses it."""
        self.bucket = Bucket(host.site, self.network.inflation)
        port = await self.bucket.serve()
        self.network.sites[port] = Site(1000 * HOME, 1000 * HOME)
        self.network.sites[port].has_only_tensors = True
        return {"mirror.store": "memory:///", "mirror.url": f"http://127.0.0.1:{port}"}

    async def stage(self, scene):
        asyncio.get_running_loop().set_exception_handler(self._note_error)
        try:
            return await scene(self)
        finally:
            for machine in self.machines:
                await machine.end()
            if self.bucket:
                await self.bucket.runner.cleanup()

    def _note_error(self, _loop, context):
        self.errors.append(f"{context['message']}: {context.get('exception')!r}")


class Machine(Observer):
    """A device with a link, and the program that runs on it; it keeps what that program reports."""

    def __init__(self, world, name, device, site):
        self.world = world
        self.name = name
        self.device = device
        self.site = site
        self.folder = world.folder / name
        self.hotkey = _write_hotkey(self.folder / "keys" / "default", "default", name)
        self.port = None
        self.axon = None
        self.task = None
        self.records = []
        self.times = []  # at which the `records` were committed
        self.best_losses = []  # pairs of a time and the validation loss of the weights that it would export
        self.lines = []
        self.view = RunView()  # what its screen would show
        self.costs = Costs()
        self.is_cold = True  # whether its program has yet to compute a gradient
        self.link = asyncio.get_running_loop().create_future()  # that it has printed for friends
        self.code = ""  # of the terms that it has printed last
        self.sends_junk = False  # at once, in place of each gradient
        self.sends_nan = False  # as one value of each gradient
        self.noise = torch.Generator().manual_seed(len(world.machines))
        self.takes_signals = False  # those of this process, as a command does; one machine of a world at most
        self._stop = Stop()

    def notice(self, line):
        self.lines.append(line)
        if (link := re.search(r"fedgpt2://\S+", line)) and not self.link.done():
            self.link.set_result(link[0])
        self.code = code_in(line) or self.code
        self._log(line)

    def announce(self, line):
        self.notice(line)

    def started(self, start):
        self.view = RunView()
        self.view.started(start)

    def finished(self, end):
        self.view.finished(end)

    def round_done(self, record):
        self.view.round_done(record)
        self.records.append(record)
        self.times.append(self.world.now)
        orders = [f"{each.hotkey[1:4]}:{each.tokens}{'' if each.admitted else '!'}" for each in record.miners]
        reasons = [each.reason for each in record.miners if each.reason]
        stream = record.plan.streaming if record.plan else None
        kind = f"{stream.answers.name} of {stream.seconds} s" if stream else kind_of(record)
        self._log(" ".join([str(record.round), kind, *orders, *reasons, record.reason or ""]))

    def _log(self, line):
        if self.world.log:
            self.world.log(f"{self.world.now:7.1f} {self.name}: {line}")

    def train(self, flags, *, exports=False):
        """Start `fedgpt2 train`; to save time, without the export at its end unless it `exports`."""
        config = from_python(TrainConfig(), None, _nested(self._serving(flags) | flags))
        validator, (miner,) = programs_of(config, ["cpu"])
        wallet = miner.wallet
        self.miner_hotkey = _write_hotkey(Path(wallet.path, wallet.name), wallet.hotkey, f"{self.name}-miner")
        (self.folder / "logs").mkdir(exist_ok=True)
        own = _OwnMachine(miner, self.folder / "logs", self.notice)

        export = partial(export_at_end, self.folder) if exports else None

        async def checked(stop):
            async with own.mining(validator, self.hotkey):
                await serve_validator(validator, stop, self, export=export)

        direct = partial(serve_validator, validator, shown=self, machine=own, export=export)
        return self.start(direct if config.direct == "on" or config.data.sites else checked)

    def validate(self, flags):
        """Start `fedgpt2 validator`."""
        config = from_python(ValidatorConfig(), None, _nested(self._serving(flags) | flags))
        return self.start(partial(serve_validator, config, shown=self))

    def join(self, host, flags=None):
        """Start `fedgpt2 join` as soon as `host` has printed its link; a site agrees to the terms by then."""
        if own := (flags or {}).get("data.own"):  # a site has a key for each file, which no seed would repeat
            name = site_wallet(Wallet(), own).hotkey
            self.hotkey = _write_hotkey(self.folder / "keys" / "default", name, f"{self.name}-{Path(own).stem}")

        async def joined(stop):
            try:
                link = await until_stopped(stop, asyncio.shield(host.link))
            except Stopped:  # or the error of a host that has printed no link would show as a deadlock
                return
            given = self._own() | {"validator": link, "name": self.name}
            given |= ({"terms.code": host.code} if own else {}) | (flags or {})
            config = from_python(JoinConfig(), None, _nested(given | {"keep": str(self.folder / "models")}))
            await run_miner(part_of(config, MinerConfig), stop, self.notice)

        return self.start(joined)

    def mine(self, flags=None, **parts):
        """Start `fedgpt2 miner` with an axon behind this machine's link; `axon` is then its entry for `--axons`.

        `parts`: an `encoder` or a `strategy`, as `run_miner` takes them.
        """
        self.listed()
        given = self._own() | {"axon.host": REMOTE, "axon.port": self.port, "name": self.name}
        if flags and flags.get("chain.netuid"):
            given["chain.axon"] = f"{REMOTE}:{self.port}"
        config = from_python(MinerConfig(), None, _nested(given | (flags or {})))
        return self.start(partial(run_miner, config, say=self.notice, **parts))

    def listed(self):
        """Return its entry for `--axons`."""
        self.port = self.port or free_ports(1)[0]
        self.world.network.sites[self.port] = self.site
        self.axon = f"{self.hotkey}@{REMOTE}:{self.port}"
        return self.axon

    def _own(self):
        return {
            "wallet.path": str(self.folder / "keys"),
            "run.dir": str(self.folder),
            "device": "cpu",
            "run.threads": 1,
        }

    def _serving(self, flags):
        self.port = self.port or free_ports(1)[0]
        for port in (self.port, flags.get("followers.port")):
            self.world.network.sites[port] = self.site
        place = {"validator.host": "127.0.0.1", "validator.port": self.port, "followers.host": "127.0.0.1"}
        return self._own() | place | {"validator.address": f"127.0.0.1:{self.port}", "dashboard.port": 0}

    def start(self, main):
        """Run the coroutine function `main(stop)` on this machine."""
        self._stop = Stop()
        self.site.is_cut_off = False
        self.is_cold = True
        context = contextvars.copy_context()
        context.run(_machine.set, self)
        self.task = asyncio.create_task(
            self._with_signals(main) if self.takes_signals else main(self._stop), context=context
        )
        self.task.add_done_callback(self._note_end)
        return self

    def _with_signals(self, main):
        def signalled(stop):
            self._stop = stop
            return main(stop)

        return event_loop._with_signals(signalled)

    def _note_end(self, task):
        if not task.cancelled() and task.exception():
            self.world.failures.append(f"{self.name} has failed: {task.exception()!r}")

    @property
    def runs(self):
        return self.task is not None and not self.task.done()

    async def until(self, holds, seconds=1e5):
        """Wait until `holds()`, the program ends or the `seconds` are over; raises the program's error."""
        end = self.world.now + seconds
        while not holds() and self.world.now < end and self.runs:
            await asyncio.wait([self.task], timeout=min(0.5, end - self.world.now))
        if self.task.done() and not self.task.cancelled():
            self.task.result()
        return holds()

    async def wait(self, seconds=1e5):
        await self.until(lambda: False, seconds)

    async def end(self):
        """Press Ctrl-C, and wait for the end."""
        self.press_ctrl_c()
        await self.gone()

    def press_ctrl_c(self):
        self._stop.set()

    async def gone(self):
        """Wait for the end of a program that has got a Ctrl-C."""
        if self.runs and self._stop.is_set():
            await self.task

    async def kill(self):
        """End the program without a goodbye or a last checkpoint."""
        self.site.is_cut_off = True
        self.site.reset()
        self.task.cancel()
        await asyncio.wait([self.task])

    def sleep(self, seconds):
        """Stop device and link, and leave the connections open, as a laptop does."""
        for resource in (self.device, self.site.up, self.site.down):
            resource.pause(seconds)


def kind_of(record):
    if record.is_direct:
        return "direct"
    return "streaming" if record.plan and record.plan.streaming else "gradients"


class _OwnMachine(LocalMachine):
    """Runs the host's miner as a task, in place of a process."""

    def __init__(self, miner, logs, notice):
        super().__init__(miner, ["cpu"], logs, notice, notice)
        self._config = miner

    @asynccontextmanager
    async def mining(self, config, validator):
        stop = Stop()
        miner = replace(self._config, axon=replace(self._config.axon, validators=(validator,)))

        async def mine():
            await asyncio.sleep(START_SECONDS)
            await run_miner(miner, stop, lambda _line: None, is_host=True)

        task = asyncio.create_task(mine())
        try:
            yield torch.device("cpu")
        finally:
            stop.set()
            await task


class Bucket:
    """Object storage with the methods of obstore that a mirror calls. An upload takes the `site`'s uplink."""

    def __init__(self, site, inflation):
        self._inflation = inflation
        self._site = site
        self._objects = {}
        self.runner = None

    async def serve(self):
        app = web.Application()
        app.router.add_get("/{path:.*}", self._get)
        self.runner = web.AppRunner(app, shutdown_timeout=0.1)
        await self.runner.setup()
        (port,) = free_ports(1)
        await web.TCPSite(self.runner, "127.0.0.1", port).start()
        return port

    async def _get(self, request):
        body = self._objects.get(request.match_info["path"])
        return web.Response(status=404) if body is None else web.Response(body=body)

    async def put_async(self, path, body, **_options):
        body = bytes(body)
        await self._site.up.use(self._inflation * len(body))
        self._objects[path] = body

    async def delete_async(self, path):
        self._objects.pop(path, None)

    def list(self, _folder):
        async def collect():
            return [{"path": path} for path in self._objects]

        return SimpleNamespace(collect_async=collect)


def hotkey_of(seed):
    return bittensor_core.Keypair.create_from_uri(f"//{seed}").ss58_address


def _write_hotkey(wallet, name, seed):
    key = bittensor_core.Keypair.create_from_uri(f"//{seed}")
    file = wallet / "hotkeys" / name
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_bytes(bittensor_core.serialized_keypair_to_keyfile_data(key))
    file.chmod(0o600)
    return key.ss58_address


def _nested(flags):
    tree = {}
    for key, value in flags.items():
        group, _, name = key.rpartition(".")
        (tree.setdefault(group, {}) if group else tree)[name] = value
    return tree
