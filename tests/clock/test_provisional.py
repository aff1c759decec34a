"""Provisional time continues from the last leader's, so that no delay ends early."""

from tocsin_node.clock import ClusterClock


class SetClock:
    at_ms = 0

    def elapsed_ms(self):
        return self.at_ms

    def wall_ms(self):
        return self.at_ms


def deposed_leader(host):
    clock = ClusterClock(host, node_id="n1", members=3)
    clock.lead()
    clock.observe(10_000, is_provisional=True)
    clock.follow()
    return clock


def test_a_node_that_leads_again_continues_the_slower_time_of_the_leader_before_it():
    host = SetClock()
    clock = deposed_leader(host)
    host.at_ms = 1_000
    clock.observe(10_400, is_provisional=True)
    host.at_ms = 1_100
    clock.lead()
    assert clock.now_ms() == 10_500


def test_an_entry_without_a_new_time_loses_none():
    host = SetClock()
    clock = deposed_leader(host)
    host.at_ms = 5_000
    clock.observe(10_000, is_provisional=True)
    clock.lead()
    assert clock.now_ms() == 15_000


def test_a_leader_loses_no_time_while_it_applies_its_own_entries():
    host = SetClock()
    clock = deposed_leader(host)
    clock.lead()
    host.at_ms = 1_000
    clock.observe(10_900, is_provisional=True)
    assert clock.now_ms() == 11_000
