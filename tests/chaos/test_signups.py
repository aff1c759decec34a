"""Django's triggers and timers commit with the data, whatever dies. It takes about 20 minutes.

`TOCSIN_SIGNUPS`, `TOCSIN_OUTAGE` (in seconds) and `TOCSIN_DATABASES` make the drill smaller.
"""

import os

from tests.chaos.signups.drill import DATABASES, play
from tests.chaos.signups.plan import Size
from tests.support.seeds import chosen_seed


def test_sign_ups_have_their_effects_once_despite_kills_and_an_outage(tmp_path):
    signups = int(os.environ.get("TOCSIN_SIGNUPS", "10000"))
    outage_s = float(os.environ.get("TOCSIN_OUTAGE", "600"))
    databases = os.environ.get("TOCSIN_DATABASES", "").split() or DATABASES
    size = Size(signups, outage_s, web_kills=signups // 100, leader_kills=8)
    verdicts = play(tmp_path, chosen_seed(), size, databases)
    assert {name: each.faults for name, each in verdicts.items() if each.faults} == {}
