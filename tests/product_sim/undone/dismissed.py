"""Oracle 6: dismissed work never starts, unless that one run is named.

It takes the work from the rows that the team saw before its dismissal, and not from the model.
"""

from tests.product_sim.undone import advice

_COUNTS = "older", "dropped", "retried"


class Dismissed:
    def __init__(self, sim):
        self._sim = sim
        self._runs = {}  # the command that dismissed each, by run and part; "" for all parts
        self._times = {}  # likewise, by job and scheduled time

    def note(self, command, rows, part=""):
        """Call this once the command has returned. An attempt may have begun until then."""
        for row in (row for row in rows if row.kind not in _COUNTS):
            if row.run:
                self._runs[row.run, part] = command
            if row.from_time and not part:
                for time in self._sim.model.times(row.from_time, row.to_time):
                    self._times[row.job, time] = command

    def has(self, run):
        return (run, "") in self._runs

    def started(self, call):
        command = self._runs.get((call.run, "")) or self._runs.get((call.run, call.part))
        # Each end of its upstream job gives an `after` job a new run, even for a dismissed time.
        if not (command or self._sim.model.jobs[call.job].spec.after):
            command = self._times.get((call.job, call.last))
        if command:
            cause = f", after {self._sim.following}" if self._sim.following else ""
            message = f"{call.run} {call.part} starts despite `{command}`{cause}"
            self._sim.report("Dismissed", message)

    def try_to_start_it(self):
        """Sends every request that names no single run. They may repeat other work."""
        sim = self._sim
        runs = (run.rpartition("/")[0] for run, _ in self._runs)
        jobs = {*runs, *(job for job, _ in self._times)}
        for job in (job for job in sim.model.present() if job.spec.name in jobs):
            name = job.spec.name
            commands = [f"run retry --filter '*' --job {name} --yes"]
            if times := [time for own, time in self._times if own == name]:
                period = f"--from {min(times):%FT%TZ} --to {max(times):%FT%TZ}"
                commands.append(f"job repair {name} {period} --yes --no-wait")
                if job.spec.cron:
                    commands.append(f"job backfill {name} {period} --yes")
            for command in commands:
                sim.following = f"`{command}`"
                sim.terminals[job.spec.team].run(command, codes=advice.EXIT_CODES)
                sim.pass_time(60_000)
        sim.run_for(0)
