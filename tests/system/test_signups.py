"""A small case of the drill that `make chaos STAGE=signups` plays."""

from tests.chaos.signups.drill import play
from tests.chaos.signups.plan import Size
from tests.support.seeds import chosen_seed


def test_sign_ups_have_their_effects_once_despite_kills_and_an_outage(tmp_path):
    size = Size(signups=240, outage_s=15, web_kills=12, leader_kills=2, relay_s=3)
    verdicts = play(tmp_path, chosen_seed(), size).values()
    for verdict in verdicts:
        assert verdict.faults == []
        assert verdict.counts["killed requests"] == size.web_kills
    for case in ("moved timers", "cancelled timers", "timers that must run"):
        assert any(verdict.counts[case] for verdict in verdicts)
