from collections import Counter
from typing import get_args

from tocsin_node.core import command as c
from tocsin_node.core.machine import RULES


def declared(base):
    for kind in base.__subclasses__():
        if kind.__module__.startswith("tocsin_node."):
            yield kind
            yield from declared(kind)


def test_every_command_can_be_decoded_and_has_one_rule():
    commands = set(declared(c.Command)) - {c.ShardCommand}
    assert set(get_args(c.AnyCommand)) == commands
    assert Counter(rule.kind for rule in RULES) == Counter(commands)
