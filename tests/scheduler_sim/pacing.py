"""Lets a few workers be paced as a large fleet is."""

from unittest import mock

from tocsin_node.leader.dispatch import paces


def paced(*, interval_s, return_s):
    """Paces every session. Each worker that ranks as high as another adds these times to its."""
    return mock.patch.multiple(
        paces,
        UNPACED_MAX=0,
        HEARTBEATS_PER_S=1 / interval_s,
        RETURNS_AT_ONCE=1,
        RETURNS_PER_S=1 / return_s,
    )
