"""history.md, "Backfill": a backfill runs each time that it promises once, and no other."""

from tests.product_sim.checks.check import Check
from tests.product_sim.checks.needs import needed_times
from tests.product_sim.checks.repairs import repair_of
from tests.product_sim.definitions import is_left_out, nominal_times
from tests.product_sim.model import ms


class Backfills(Check):
    def __init__(self, sim):
        super().__init__(sim)
        self._requests = []  # that were not refused
        self._owed = {}  # by request and life: the times that have no run yet
        self._made = set()  # requests, each with a life and a time

    def sent(self, request):
        if request.method != "backfill":
            return
        self._requests.append(request)
        if (life := self.history.jobs.get(request.name)) is None:
            return
        if request.again:
            times = _current_times(life, request)
        else:
            left_out = {time for time, run in life.times.items() if run is None} - life.excluded
            times = [time for time in left_out if life.results.get(time) != "SUCCEEDED"]
        self._owed[request, life] = request.owed = {t for t in times if includes(request, t)}
        if request.again and request.downstream:
            for other in self.history.jobs.values():
                if other is not life and request.user.may_use(other.name):
                    self._owed[request, other] = _times_that_need(
                        other, life, request.owed, self.history.jobs
                    )

    def defined(self, life):
        """`--again` follows the current schedule. An edit can also change the downstream plan."""
        for (request, owner), times in self._owed.items():
            if owner.name != request.name and request.reply is None:
                times.clear()
            elif owner is life and request.again:
                times.intersection_update(_current_times(life, request))

    def deleted(self, life):
        for (request, owner), times in self._owed.items():
            if owner is life or request.name == life.name:
                times.clear()

    def ended(self, run):
        """A time that has succeeded through `--again` needs no backfill."""
        for (request, owner), times in self._owed.items():
            if owner is run.life and run.state == "SUCCEEDED" and not request.again:
                times -= set(run.times)

    def retried(self, run, before, previous_definition):
        for (request, owner), times in self._owed.items():
            if owner is run.life and owner.name != request.name and request.reply is None:
                times -= set(run.times)  # it may wait again when the plan is made

    def backfilled(self, run):
        (time_ms,), life = run.times, run.life
        request = next((r for r in reversed(self._requests) if _makes(r, run)), None)
        run.request = request = request or repair_of(self.history, run)
        assert request, f"nobody backfilled {run}"
        assert request.user.may_use(run.name), f"{request.user.name} has backfilled {run}"
        if run.is_again and request.method == "repair_undone":
            assert "~repair-" in run.name, f"nobody backfilled {run}"
        elif run.is_again:
            assert (request, life, time_ms) not in self._made, f"{run} was created twice"
            self._made.add((request, life, time_ms))
        else:
            assert time_ms in life.times, f"{run} is for no time of its job"
            assert time_ms not in life.excluded, f"{run} is for an excluded time"
            assert life.times[time_ms] is None, f"{run} repeats {life.times[time_ms]}"
        for (other, owner), times in self._owed.items():
            if owner is life and (other is request if other.again else not run.is_again):
                times.discard(time_ms)

    def answered(self, request):
        if request.method == "backfill" and request.error:
            self._forget(request)
            if not request.error.may_have_taken_effect:
                self._requests.remove(request)
        elif request.method == "cancel_backfill" and request.reply:
            self._cancelled(request)

    def _forget(self, request):
        self._owed = {key: times for key, times in self._owed.items() if key[0] is not request}

    def _cancelled(self, cancel):
        for request in self._requests:
            if request.name == cancel.name:
                self._forget(request)
        for run in self.history.runs.values():
            is_named = run.cause == "BACKFILL" and run.request.name == cancel.name
            if is_named and cancel.user.may_use(run.name) and run.queue_index <= cancel.sent_index:
                is_left = run.state == "PENDING" and not run.was_assigned
                is_left = is_left and not self.sim.hid_during(run, cancel)
                assert not is_left, f"{run} waits after its backfill was cancelled"

    def awaited(self):
        return [
            f"{request.request_id} has not run {life.name} for {sorted(times)}"
            for (request, life), times in self._owed.items()
            if times and all(param.default is not None for param in life.definition.params)
        ]


def _current_times(life, request):
    times = nominal_times(life.definition, ms(request.from_time) - 1, life.mark_ms)
    return {time for time in times if not is_left_out(life.definition, time)}


def _times_that_need(life, upstream, upstream_times, jobs):
    """pipelines.md: `--downstream` runs these again, unless their runs are still waiting."""
    need = next((each for each in life.definition.needs if each.job == upstream.name), None)
    if need is None or len(life.definitions) > 1 or len(upstream.definitions) > 1:
        return set()
    waiting = {time for run in life.unfinished.values() for time in run.times}
    return {
        time
        for time in life.times.keys() - waiting - life.excluded
        if upstream_times & set.intersection(*needed_times(life, [time], need, upstream))
        and not _may_lack_input(life, time, need, jobs)
    }


def _may_lack_input(life, time_ms, backfilled, jobs):
    """pipelines.md: a time is left out if another input, even a remote one, did not exist yet."""
    for need in life.definition.needs:
        if need is backfilled or (other := jobs.get(need.job)) is None:
            continue
        for times in needed_times(life, [time_ms], need, other):
            if max(times, default=0) <= other.first_mark_ms:
                return True
            if any(_may_lack_input(other, each, None, jobs) for each in times):
                return True
    return False


def includes(request, time_ms):
    return ms(request.from_time) <= time_ms and (
        not request.to_time or time_ms <= ms(request.to_time)
    )


def _makes(request, run):
    if request.name == run.life.name and not includes(request, run.times[0]):
        return False
    if run.is_again:
        is_own = request.again if request.name == run.life.name else request.downstream
        return is_own and run.name.endswith(f"~{request.request_id}")
    return request.name == run.life.name and not request.again
