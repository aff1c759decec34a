"""timers.md: `job move-runs --current`, and the end of a backoff."""

from tests.product_sim.checks.check import Check


class Updates(Check):
    def sent(self, request):
        if request.method == "update_runs" and (life := self.history.jobs.get(request.name)):
            request.outdated = {
                run: (run.shown.version, run.shown.hand_retry_count)
                for run in life.unfinished.values()
                if run.definition is not life.definition and not run.parent
            }

    def updated(self, run, before):
        if (run.was_assigned or run.parent) and self.history.asked(run.name, "reconcile_runs"):
            self._reconciled(run, before)
            return
        asked = self.history.asked(run.name, "update_runs")
        is_asked = any(each.name == run.life.name for each in asked)
        assert is_asked or self.history.asked(run.name, "reconcile_runs"), f"nobody updated {run}"
        assert not run.parent, f"{run} was updated without its parent"
        assert not run.was_assigned, f"{run} was updated after it had started"
        assert run.shown.template.description == run.definition.description, f"{run} is outdated"
        assert _kept(run.shown) == _kept(before), f"an update changed more of {run}"
        expected = str(before.state), before.ready_time_ms
        if run.releases >= 4 and before.stage.releases.backs_off:
            # handlers.md, "Released runs": the first update ends its backoff.
            expected = "PENDING", self.history.time_ms
        assert (run.state, run.shown.ready_time_ms) == expected, f"{run} is ready at a wrong time"

    def _reconciled(self, run, before):
        """undo.md: a run that has started keeps its attempts, and the end of its backoff."""
        assert before.lease is None, f"{run} was updated while it ran"
        assert _kept(run.shown) == _kept(before), f"an update changed more of {run}"
        assert run.shown.attempt_count == before.attempt_count, f"{run} has other attempts"
        if run.releases < 4:
            assert run.shown.ready_time_ms == before.ready_time_ms, f"{run} has a wrong time"

    def answered(self, request):
        """Each run that still waits with its old definition is named, unless it has started."""
        for run, then in getattr(request, "outdated", {}).items() if request.reply else ():
            is_same = (run.shown.version, run.shown.hand_retry_count) == then
            if (
                is_same
                and not self.sim.hid_during(run, request)
                and run.state == "PENDING"
                and not (run.shown.last_token or run.life.deleted)
            ):
                assert run.name in request.reply.refused, f"an update overlooked {run}"

    def hastened(self, run, before):
        asked = self.history.asked(run.name, "reschedule_run")
        assert any((each.name, each.delay) == (run.name, 0) for each in asked), (
            f"nobody hastened {run}"
        )
        assert run.shown.ready_time_ms == self.history.time_ms, f"{run} still backs off"
        assert (run.shown.origin, run.shown.attempt_count) == (before.origin, before.attempt_count)


def _kept(run):
    origin = run.origin
    return origin.due_time_ms, origin.period, origin.key, origin.key_state
