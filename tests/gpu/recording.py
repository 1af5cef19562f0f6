"""The CUDA graphs, streams and events of `second_device`. It passes each operation on the wrapped tensors to `run`."""

import contextlib
import threading
import weakref

import torch
from torch.utils._pytree import tree_leaves

_capture = None
_graphs = weakref.WeakKeyDictionary()  # with their streams and pools


class _Capture:
    def __init__(self):
        self.thread = threading.current_thread()
        self.operations = []  # each with its arguments and its result
        self.overwritten = []  # tensors, with their values before


def is_capturing():
    """Whether this thread's operations are recorded; those of a backward pass are."""
    is_backward = torch._C._current_graph_task_id() != -1
    return _capture is not None and (is_backward or _capture.thread is threading.current_thread())


def run(func, args, kwargs):
    """Call an operator or a factory of tensors, and record that during a capture."""
    if not is_capturing() or getattr(func, "is_view", False):
        return func(*args, **kwargs)
    _capture.overwritten += [(each, each.clone()) for each in _written(func, args, kwargs)]
    result = func(*args, **kwargs)
    if _tensors(result) or _written(func, args, kwargs):  # tensors that have only shapes need no replay
        _capture.operations.append((func, args, kwargs, result))
    return result


def _written(func, args, kwargs):
    arguments = func._schema.arguments if hasattr(func, "_schema") else ()
    values = dict(zip((each.name for each in arguments), args, strict=False)) | kwargs
    return _tensors([values.get(each.name) for each in arguments if each.alias_info and each.alias_info.is_write])


def _tensors(values):
    return [each for each in tree_leaves(values) if isinstance(each, torch.Tensor) and not each.is_meta]


def _replay(operations):
    for func, args, kwargs, result in operations:
        for old, new in zip(_tensors(result), _tensors(func(*args, **kwargs)), strict=True):
            if old.data_ptr() != new.data_ptr():
                old.copy_(new)


def _claim(graph, stream, pool):
    """On a card, the end of either graph would free the workspace of cuBLAS that the other still uses."""
    if any(stream is other_stream and pool is not other_pool for other_stream, other_pool in _graphs.values()):
        raise AssertionError("graphs of two pools are captured on one stream")
    _graphs[graph] = stream, pool


def install(count, synchronise, pooling):
    """`count` adds to the emulator's counts, `synchronise` waits for its device, `pooling` books a pool's memory."""

    class Pool:
        pass

    class Graph:
        def replay(self):
            count(replays=1)
            _replay(self.operations)

    @contextlib.contextmanager
    def capture(graph, pool, stream, _error_mode):
        global _capture
        _claim(graph, stream, pool)
        synchronise()
        count(captures=1)
        _capture = _Capture()
        try:
            with pooling(pool or graph):  # without a pool, a graph has one of its own
                yield
        finally:
            ended, _capture = _capture, None
            for tensor, values in reversed(ended.overwritten):
                tensor.copy_(values)
        graph.operations = ended.operations

    class Event:
        def __init__(self, *_device, **_options):
            pass

        def record(self, _stream):
            pass

        def synchronize(self):
            count(events=1)

    class Stream(Event):
        def wait_stream(self, _other):
            pass

        def synchronize(self):
            synchronise()

    cuda = torch.cuda
    cuda.CUDAGraph, cuda.graph, cuda.graph_pool_handle = Graph, capture, Pool
    cuda.Event, cuda.Stream, cuda.stream = Event, Stream, contextlib.nullcontext
    cuda.is_current_stream_capturing = is_capturing
