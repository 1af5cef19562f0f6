"""Which way of training a run, a round and an order get, and that only the ways know what sets them apart."""

import ast
import subprocess
import sys

import pytest

from fedgpt2.config import ValidatorConfig
from fedgpt2.protocol.messages import STRATEGY
from fedgpt2.protocol.round_record import PlanRecord
from fedgpt2.protocol.streaming import STREAMING
from fedgpt2.training.algorithms import algorithm_of
from tests.support.sources import sources, trees
from tests.support.waiting import TIMEOUT
from tests.training.algorithms.test_streaming_miner import STREAM

MAY_KNOW = ("training/algorithms", "config", "protocol", "tools/conformance")
# Attributes that tell the way, with the objects on which the same word means something else: a miner's work between
# orders, and the amounts in the planner's records.
TELLING = {"ahead": ("self", "context", "_context", "chosen", "shared", "workload")}


def test_a_plan_decides_the_way_of_its_round():
    plans = [None, PlanRecord(limit="time"), PlanRecord(limit="time", streaming=STREAM)]
    ways = [algorithm_of(ValidatorConfig(), plan) for plan in plans]
    assert [way.strategy for way in ways] == [STRATEGY, STRATEGY, STREAMING]


@pytest.mark.slow
def test_the_planner_asks_the_ways_without_loading_torch():
    program = "import sys, fedgpt2.validator.plan.gradient_orders\n"
    program += "assert 'fedgpt2.training.algorithms' in sys.modules and 'torch' not in sys.modules"
    subprocess.run([sys.executable, "-c", program], check=True, timeout=TIMEOUT)


def owner(node):
    """Return the last name of the object whose attribute `node` is: `b` for `a.b[0].c`."""
    value = node.value.value if isinstance(node.value, ast.Subscript) else node.value
    return getattr(value, "attr", None) or getattr(value, "id", None)


def tells_the_way(node):
    if isinstance(node, ast.Attribute):
        return node.attr in TELLING and owner(node) not in TELLING[node.attr]
    if isinstance(node, ast.ImportFrom):
        one_way = node.module.startswith("fedgpt2.training.algorithms.") and node.module not in (
            "fedgpt2.training.algorithms.interface",
            "fedgpt2.training.algorithms.optimizer_steps",
        )
        return one_way or any(each.name == "ALGORITHMS" for each in node.names)
    return False


@pytest.mark.parametrize("code", ["issued.order.ahead", "orders[0].ahead"])
def test_a_test_for_the_way_is_recognised(code):
    assert any(tells_the_way(node) for node in ast.walk(ast.parse(code)))


@pytest.mark.slow
def test_no_other_file_tests_for_a_way():
    words = rf"\.({'|'.join(TELLING)})\b|\.algorithms\.|ALGORITHMS"
    nodes = ((path, node) for path, tree in trees(sources(*MAY_KNOW), words) for node in ast.walk(tree))
    assert [f"{path}:{node.lineno}" for path, node in nodes if tells_the_way(node)] == []
