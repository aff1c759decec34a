"""backfill.md: a backfill runs each time that it promises once, and no other."""

from tests.product_sim.checks.check import Check
from tests.product_sim.definitions import nominal_times
from tests.product_sim.model import ms


class Backfills(Check):
    def __init__(self, sim):
        super().__init__(sim)
        self._requests = []  # that were not refused
        self._owed = {}  # by request: the job's life and the times that have no run yet
        self._made = set()  # requests, each with a life and a time

    def sent(self, request):
        if request.method != "backfill":
            return
        self._requests.append(request)
        if life := self.history.jobs.get(request.name):
            if request.again:
                times = nominal_times(life.definition, ms(request.from_time) - 1, life.mark_ms)
            else:
                times = [time for time, run in life.times.items() if run is None]
            request.owed = {time for time in times if includes(request, time)}
            self._owed[request] = life, request.owed

    def defined(self, life):
        """`--again` follows the job's current schedule."""
        for request, (owner, times) in self._owed.items():
            if owner is life and request.again:
                times &= set(
                    nominal_times(life.definition, ms(request.from_time) - 1, life.mark_ms)
                )

    def backfilled(self, run):
        (time_ms,), life = run.times, run.life
        run.request = request = next((r for r in reversed(self._requests) if _makes(r, run)), None)
        assert request, f"nobody backfilled {run}"
        assert request.user.may_use(run.name), f"{request.user.name} has backfilled {run}"
        if run.is_again:
            assert (request, life, time_ms) not in self._made, f"{run} was created twice"
            self._made.add((request, life, time_ms))
        else:
            assert time_ms in life.times, f"{run} is for no time of its job"
            assert life.times[time_ms] is None, f"{run} repeats {life.times[time_ms]}"
        for other, (owner, times) in self._owed.items():
            if owner is life and (other is request if other.again else not run.is_again):
                times.discard(time_ms)

    def answered(self, request):
        if request.method == "backfill" and request.error:
            self._owed.pop(request, None)
            if not request.error.may_have_taken_effect:
                self._requests.remove(request)
        elif request.method == "cancel_backfill" and request.reply:
            self._cancelled(request)

    def _cancelled(self, cancel):
        for request in self._requests:
            if request.name == cancel.name and (
                not request.reply or request.reply.id == cancel.reply.id
            ):
                self._owed.pop(request, None)
        for run in self.history.runs.values():
            backfill = run.cause == "BACKFILL" and run.request.reply
            if backfill and backfill.id == cancel.reply.id and cancel.user.may_use(run.name):
                is_left = run.state == "PENDING" and run.queue_index <= cancel.sent_index
                assert not is_left or run.was_assigned, (
                    f"{run} waits after its backfill was cancelled"
                )

    def awaited(self):
        return [
            f"{request.request_id} has not run {life.name} for {sorted(times)}"
            for request, (life, times) in self._owed.items()
            if times and not life.deleted
        ]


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
