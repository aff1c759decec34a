"""Random histories with an overloaded leader, which refuses workers and lets idle ones yield."""

from unittest import mock

import pytest

from tests.scheduler_sim.pacing import paced
from tests.scheduler_sim.simulation import play
from tocsin.worker._link._session import Session
from tocsin_node.service.workers import admission
from tocsin_node.service.workers.admission import Admission


@pytest.mark.parametrize("seed", range(100))
def test_random_histories_with_refused_sessions(seed, monkeypatch):
    """The leader has room for one unpaced worker until the faults end."""
    refused = []

    def script(sim):
        def hello(session, real=Session._hello):
            frame = real(session)
            frame.reads_pace = bool(refused) and sim.rng.random() < 0.2
            return frame

        def make_room(self, session, real=Admission._make_room):
            self.busy = lambda: float(sim.faulty)
            return real(self, session)

        def defer(self, session, refusal, real=Admission._defer):
            if self._dispatcher.holders.held_by(session.instance_id) or session.granting:
                sim.fail(f"{session.worker_id} has leases, and was refused")
            refused.append(session.worker_id)
            return real(self, session, refusal)

        monkeypatch.setattr(Session, "_hello", hello)
        monkeypatch.setattr(Admission, "_make_room", make_room)
        monkeypatch.setattr(Admission, "_defer", defer)
        sim.cluster.change_leader(election=0.01)
        assert sim.run_until(lambda: refused)
        sim.random_steps()

    limits = {"UNPACED_MIN": 1, "IDLE_AFTER_MS": 0, "ALARM_AFTER_MS": 60_000}
    with mock.patch.multiple(admission, **limits), paced(interval_s=2, return_s=0.2):
        play(seed, script=script)
