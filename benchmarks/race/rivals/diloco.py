"""torchft's Streaming DiLoCo."""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from datetime import timedelta

from torch import nn
from torch.distributed import TCPStore
from torch.optim import SGD, Optimizer
from torchft import Manager, ProcessGroupGloo
from torchft.coordination import LighthouseServer
from torchft.local_sgd import DiLoCo

from benchmarks.race.rivals.recipes import Task

_STORE_PORT = 29501
_LIGHTHOUSE_PORT = 29510
_TIMEOUT = timedelta(seconds=180)
_OWN_SHARE = 0.5  # of its weights that a machine keeps after a delayed exchange; with 0, the steps since are lost


@contextmanager
def streaming(weights: Sequence[nn.Parameter], inner: Optimizer, task: Task) -> Iterator[None]:
    """Within this context, steps of the `inner` optimizer exchange the `weights` with the other machines."""
    recipe = task.recipe
    fragments = [nn.ParameterList(weights)]  # nine tenths of the weights are one tensor
    outer = [SGD(each.parameters(), recipe.outer_lr, recipe.outer_momentum, nesterov=True) for each in fragments]
    with (
        _manager(task) as manager,
        DiLoCo(
            manager,
            fragments,
            inner,
            outer,
            recipe.sync_every,
            pin_memory=False,
            fragment_sync_delay=recipe.delay,
            fragment_update_alpha=_OWN_SHARE,
        ),
    ):
        yield


@contextmanager
def _manager(task: Task) -> Iterator[Manager]:
    """Make this machine a replica group of its own. The first one also runs the lighthouse, where all meet."""
    address = task.addresses[task.rank]
    machines = len(task.addresses)
    store = TCPStore(address, _STORE_PORT, is_master=True, wait_for_workers=False)
    with ExitStack() as stack:
        if task.rank == 0:
            lighthouse = LighthouseServer(bind=f"{address}:{_LIGHTHOUSE_PORT}", min_replicas=machines)
            stack.callback(lighthouse.shutdown)
        manager = Manager(
            ProcessGroupGloo(timeout=_TIMEOUT),
            load_state_dict=None,
            state_dict=None,
            min_replica_size=machines,
            use_async_quorum=False,
            timeout=_TIMEOUT,
            quorum_timeout=_TIMEOUT,
            rank=0,
            world_size=1,
            store_addr=address,
            store_port=store.port,
            lighthouse_addr=f"http://{task.addresses[0]}:{_LIGHTHOUSE_PORT}",
            replica_id=f"machine{task.rank}",
            hostname=address,
            init_sync=False,  # the seed has given all machines the same weights
        )
        stack.callback(manager.shutdown, wait=False)
        yield manager
