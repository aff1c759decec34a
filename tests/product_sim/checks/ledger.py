"""history.md: the ledger and the audit show what became of each nominal time."""

from collections import Counter

from tests.product_sim.checks.check import Check
from tests.product_sim.model import ms


class Ledger(Check):
    def answered(self, request):
        if request.method not in ("audit_jobs", "list_occurrences") or request.error:
            return
        life = self.history.jobs.get(getattr(request, "name", None) or request.parent)
        if life is None or life.changed_index > request.sent_index:
            return  # the reply may be from before the change
        if request.method == "audit_jobs":
            self._compare_audit(life, *request.reply)
        else:
            self._compare_ranges(life, request.reply, request)

    def _compare_audit(self, life, audit):
        assert not audit.faults, f"the audit of {life.name} finds {audit.faults}"
        results = {time_ms: life.result_at(time_ms) for time_ms in life.times}
        expected = {time: end for time, end in results.items() if end in ("FAILED", "CANCELLED")}
        shown = {ms(each.time): each.result.name for each in audit.unsuccessful}
        wrong = sorted(shown.items() ^ expected.items())
        assert not wrong, f"the audit of {life.name} is wrong about {wrong}: it shows {shown}"
        got = audit.occurrence_count, audit.succeeded_count
        expected = len(results), Counter(results.values())["SUCCEEDED"]
        assert got == expected, f"{life.name} shows {got} times and successes, not {expected}"

    def _compare_ranges(self, life, ranges, request):
        for time_ms, run in life.times.items():
            found = [each for each in ranges if ms(each.from_time) <= time_ms <= ms(each.to_time)]
            assert len(found) == 1, f"{life.name} has {len(found)} outcomes for {time_ms}"
            if run is None:
                is_right = found[0].outcome in ("SKIPPED", "MISSED")
            elif run.shown.nominal_time_ms == time_ms:
                is_right = found[0].outcome == "RUN"
            else:
                is_hidden = self.sim.hid_during(run, request)
                names = ("", run.name) if is_hidden else (run.name,)  # `NextTeam` judges the name
                is_right = found[0].outcome == "COALESCED" and found[0].run in names
            assert is_right, f"{life.name} shows {found[0]} for {time_ms}, which {run} has"
