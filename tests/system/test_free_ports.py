"""Ports that are chosen long before anything listens on them."""

from itertools import pairwise

from fedgpt2.system.free_ports import free_ports


def test_a_port_is_not_given_again_while_its_program_may_be_starting():
    for earlier, later in pairwise(free_ports(60) for _ in range(100)):
        assert len({*earlier, *later}) == 120
