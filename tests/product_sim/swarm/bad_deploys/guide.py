"""A team follows deploys.md to its end. It knows only what its bad deploy has changed."""

import re
from datetime import datetime
from itertools import chain

from tests.product_sim.swarm.bad_deploys import edits
from tests.product_sim.swarm.bad_deploys.edits import Undo
from tests.product_sim.swarm.bad_deploys.handlers import AGAIN, REPEATING, labels_of, listed_names
from tests.product_sim.swarm.bad_deploys.plan import FOLLOWER, JOB, LAST_HOUR, RENAMED, TEAM, at

ROUNDS_MAX = 8  # of `reconcile`, which names only some of the held runs
INCOMPLETE = (0, 10)  # the exit codes of a repair
RECONCILE = f"tocsin job reconcile {TEAM}/"
CANCEL_BACKFILL = f"tocsin job backfill {JOB} --cancel"
UNATTENDED = "--yes --no-wait"
_OTHER_UPSTREAM = re.compile(r"no longer follows.*: tocsin run cancel (.*)")
_STARTED_BACKFILL = re.compile(r"cancelling the backfill leaves.*: (tocsin run cancel .*)")
_UNKNOWN_NEED = re.compile(r"retry (\S+/(\w+Z)) with --ignore-needs")


class Undoing:
    """The steps of one play.

    Attributes:
        undone: the labels of the job's work that was listed as undone at the stop.
        unfinished: those, and the labels of its runs that had not ended then.
        held: the labels of the runs that the team cancelled, as held or wrong.
        left: the jobs and labels of the work that the team knows to be undone in the end.
        evicted: those of them that the list only counts, because their failed runs are gone.
    """

    def __init__(self, sim):
        self.undone, self.unfinished, self.held, self.left = set(), set(), set(), set()
        self.evicted = set()
        self._sim, self._plan = sim, sim.plan
        self._cancelled = {}  # by name: the held run, and why it was held
        self._renamed_times = set()  # those that the job has done under another name
        self._listed = set()  # the names of those that had listed their parts

    @property
    def _client(self):
        return self._sim.terminals[TEAM].client

    def stop(self):
        sim = self._sim
        sim.disturb("stop")
        self._run(f"namespace pause {TEAM} --team")
        sim.rest()
        sim.phase = "stopped"
        names = [job.name for job in self._client.list_jobs(TEAM) if job.name in (JOB, RENAMED)]
        runs = [run for job in names for run in self._client.list_runs(job) if not run.end_time]
        self.undone.update(*(_row_labels(row) for job in names for row in self._rows(job)))
        self.unfinished.update(self.undone, *map(_labels, runs))

    def finish(self):
        sim = self._sim
        sim.disturb("go back")
        printed = sim.deploy_good()
        is_advised = RECONCILE in printed
        if (found := _OTHER_UPSTREAM.search(printed)) and self._plan.edit.field != edits.RENAME:
            self._cancel(dict.fromkeys(found[1].split(), "another job started it"))
        if CANCEL_BACKFILL in printed:
            runs = (run for run in self._client.list_runs(JOB) if not run.end_time)
            self.held.update(*(_labels(run) for run in runs if run.cause == "BACKFILL"))
            self._run(CANCEL_BACKFILL)
        if found := _STARTED_BACKFILL.search(printed):
            self._run(found[1], codes=(0, 4))
        sim.disturb("reconcile")
        if is_advised:
            self._client.reconcile_runs(TEAM)
        sim.rest()
        sim.restart_worker()
        sim.send_outbox()
        if is_advised:
            self._reconcile()
        sim.disturb("resume")
        self._run(f"namespace resume {TEAM} --team")
        if self._client.get_job(JOB).paused:
            self._run(f"job resume {JOB}")
        sim.rest()
        sim.disturb("repair")
        self._cancel_misfits()
        self._finish_held_runs()
        if self._plan.edit.undo is Undo.FINISH:
            self._finish_renamed_work()
        elif self._plan.removes:
            self._take_back_renamed_work()
        if self._plan.removes:
            self._run(f"job repair {TEAM}/ --gap {UNATTENDED}", INCOMPLETE)
            sim.rest()
        if self._plan.edit.field == "after":
            self._decide_unfollowed()
        self._repair()
        self._follow_last_table()
        for hour in LAST_HOUR + 2.5, LAST_HOUR + 5.5:  # Later times can depend on repaired ones.
            sim.until(hour)
            self._finish_parents()
            self._repair()
        for row in self._rows(f"{TEAM}/"):
            if not self._plan.removes:  # All the work of a job that has returned can be done.
                self.left.update((row.job, label) for label in _row_labels(row))
            if row.kind == "dropped":
                self.evicted.update(self._dropped(row.job), self._dropped_without_call(row))
            if row.kind == "older" and self._plan.edit.field == "after":
                self.left.update((row.job, label) for label in self._unfollowed())
        self.left.update(self.evicted)

    def _decide_unfollowed(self):
        """Each row of the gap names its upstream run, so the team knows which it needs."""
        upstream = self._plan.good.get("after", "").partition(":")[0]
        for row in self._rows(JOB):
            if row.kind != "gap":
                continue
            if f" {TEAM}/{upstream}/" in row.reason:
                self._run(f"job repair {JOB} --run {row.run} --gap {UNATTENDED}", INCOMPLETE)
            else:
                self._run(f"job dismiss {JOB} --run {row.run}")
        self._sim.rest()

    def _unfollowed(self):
        """The row says that upstream runs were evicted. The team finds them in the logs."""
        calls = (call for call in self._sim.calls if call.phase == "bad" and call.has_succeeded)
        return [label for call in calls if call.job == f"{TEAM}/load" for label in call.labels]

    def _dropped(self, job):
        """The row only counts its runs. The team finds them in the logs."""
        calls = [call for call in self._sim.calls if call.job == job]
        last = {
            work: call for call in calls for work in call.work if not isinstance(work[1], datetime)
        }
        return {(job, label) for (job, label, _), call in last.items() if not call.has_succeeded}

    def _dropped_without_call(self, row):
        """A run that matched no host has failed without a call. The row must count all of them."""
        triggers = (options for period in self._plan.triggers.values() for options in period)
        called = {label for call in self._sim.calls if call.job == JOB for label in call.labels}
        uncalled = {
            (JOB, each["request_id"]) for each in triggers if each["request_id"] not in called
        }
        is_counted = row.job == JOB and len(uncalled) <= row.count
        return uncalled if is_counted and self._plan.edit.field == "fan_out.labels" else set()

    def _reconcile(self):
        sim = self._sim
        for _ in range(ROUNDS_MAX):
            sim.rest()
            found = self._client.reconcile_runs(TEAM)
            sim.note(str(found))
            jobs = [job for job in found.jobs if not job.removed]
            held = {run: why for job in jobs for run, why in job.held.items()}
            if not held:
                return
            self._listed.update(*(job.listed for job in jobs))
            self._cancel(held)
        sim.fail("Undone: reconcile keeps holding the job")
        sim.run_for(0)

    def _cancel_misfits(self):
        """The list names the runs that had started with other parts or hosts."""
        rows = [row for row in self._rows(JOB) if row.kind == "held"]
        if held := {row.run: row.reason for row in rows}:
            if _names(self._plan.good):
                self._listed.update(name for name in held if self._client.get_run(name).children)
            self._cancel(held)
            self._sim.rest()

    def _cancel(self, reasons):
        for name, why in reasons.items():
            run = self._client.get_run(name)
            self.held.update(_labels(run))
            self._cancelled.setdefault(name, (run, why))
        self._run(f"run cancel {' '.join(reasons)}", codes=(0, 4))

    def _finish_renamed_work(self):
        """Leaves the other name's work to it. Its followers are in their job's gap."""
        rows = [row for row in self._rows(f"{TEAM}/") if row.job == RENAMED]
        listed = {label for row in rows if row.kind != "dropped" for label in _row_labels(row)}
        self._dismiss_renamed_times(listed)
        if not rows:
            return
        if any(row.kind == "dropped" for row in rows):
            self.left.update(self._dropped(JOB))
        self._sim.define_renamed_again()
        self._sim.rest()
        self._run(f"job repair {RENAMED} {UNATTENDED}", INCOMPLETE)
        self._sim.rest()

    def _dismiss_renamed_times(self, listed=()):
        calls = [call for call in self._sim.calls if call.run.startswith(RENAMED)]
        done = {label for call in calls if call.has_succeeded for label in call.labels}
        self._renamed_times = {label for label in (*done, *listed) if isinstance(label, datetime)}
        for time in sorted(self._renamed_times):
            self._run(f"job dismiss {JOB} --from {time:%FT%TZ} --to {time:%FT%TZ}")

    def _take_back_renamed_work(self):
        """Dismisses the times that the other name has done, and triggers its listed runs again."""
        self._dismiss_renamed_times()
        if not (rows := [row for row in self._rows(f"{TEAM}/") if row.job == RENAMED]):
            return
        for row in rows:
            if row.kind == "dropped":
                self.left.update(self._dropped(JOB))
            elif not row.from_time:
                self._trigger_again(self._client.get_run(row.run))
        self._run(f"job dismiss {RENAMED}")

    def _trigger_again(self, run):
        """The team knows only the input that the cluster has kept."""
        (label,) = _labels(run)
        if run.upstream:
            return
        request_id = label + AGAIN
        self._client.trigger(
            JOB, payload=run.payload, params=run.params, request_id=request_id, again=True
        )

    def _finish_held_runs(self):
        """The list has the scheduled ones. The guide has a way for each triggered one."""
        triggers = {each["request_id"]: each for each in chain(*self._plan.triggers.values())}
        for name, (run, why) in self._cancelled.items():
            options = triggers.get(_labels(run)[0])
            if run.parent:
                continue
            if options is None:
                self._finish_if_unlisted(name)
                continue
            code = 0
            if "may be an earlier default" in why and not run.attempts and not run.children:
                self._client.trigger(
                    JOB, again=True, **options | {"request_id": options["request_id"] + AGAIN}
                )
            elif "may be an earlier default" in why or name not in self._kept():
                code = 1
            elif name in self._listed:
                code = self._run(f"job repair {JOB} --run {name} --relist {UNATTENDED}", INCOMPLETE)
            else:
                code = self._run(f"run retry {name} --current", codes=(0, 4))
            if code:
                self.left.add((JOB, options["request_id"]))

    def _finish_parents(self):
        """If only parts of a triggered run were held, it can be retried once the others end."""
        labels = {each["request_id"] for each in chain(*self._plan.triggers.values())}
        parts = (run for run, _ in self._cancelled.values() if run.parent)
        parents = {run.parent: _labels(run)[0] for run in parts}
        for name, label in parents.items():
            if name in self._cancelled or label not in labels:
                continue
            if name not in self._kept():
                self.left.add((JOB, label))
            elif self._client.get_run(name).state == "CANCELLED":
                self._run(f"run retry {name} --current")

    def _finish_if_unlisted(self, name):
        """A latest-only job does not list a cancelled time. Its repair then advises a retry."""
        is_latest_only = self._client.get_job(JOB).effective_latest_only
        run = self._cancelled[name][0]
        if not (is_latest_only and all(map(self._is_good, _labels(run)))):
            return
        if name in self._kept():
            self._run(f"run retry {name} --current", codes=(0, 4))
        elif run.nominal_time and not (run.upstream or run.attempts or run.children):
            times = _labels(run)  # The guide's last table covers an evicted run.
            period = f"--from {min(times):%FT%TZ} --to {max(times):%FT%TZ}"
            self._run(f"job repair {JOB} {period} {UNATTENDED}", INCOMPLETE)

    def _repair(self):
        # An evicted run does not show its definition, so the plan asks the team to decide.
        # For a stored one, it refuses, and advises a dismissal.
        plan = self._client.repair_undone(JOB, validate_only=True)
        said = *plan.notes, *(step.reason for step in plan.steps)
        is_asked = any("no longer follows" in text for text in said)
        if is_asked or self._plan.edit.undo in (Undo.DISMISS, Undo.BY_HAND):
            self._dismiss_extra_times()
        is_refused = self._run(f"job repair {TEAM}/ --relist {UNATTENDED}", INCOMPLETE)
        self._ignore_unknown_needs()
        self._ignore_needs_that_the_other_name_met()
        self._sim.rest()
        if is_refused and _names(self._plan.good) == _names(self._plan.bad):
            self._run(f"job repair {TEAM}/ {UNATTENDED}", INCOMPLETE)
            self._sim.rest()

    def _ignore_unknown_needs(self):
        """A deleted job has lost its results, so the repair asks the team to check its records."""
        for run, time in _UNKNOWN_NEED.findall(self._sim.terminals[TEAM].output):
            work = JOB, datetime.strptime(time, "%Y%m%dT%H%M%S%z")
            calls = (call for call in self._sim.calls if call.has_succeeded)
            if any(each[:2] == work for call in calls for each in call.work):
                self._run(f"run retry {run} --ignore-needs")

    def _ignore_needs_that_the_other_name_met(self):
        if not self._renamed_times or "needs" not in (self._plan.follower or {}):
            return
        rows = {row.run: row for row in self._rows(FOLLOWER)}
        for run in list(self._client.list_runs(FOLLOWER, "state=PENDING")):
            if run.nominal_time in self._renamed_times:
                if run.name in rows and rows[run.name].advice.command:
                    self._sim.fail(
                        f"Advice: no repair helps {run.name}, which needs dismissed work"
                    )
                self._run(f"run retry {run.name} --ignore-needs")

    def _dismiss_extra_times(self):
        for row in self._rows(JOB):
            if row.kind in ("dropped", "older"):
                continue  # It names no run or time, and the team looks into it at the end.
            labels = _row_labels(row)
            if all(map(self._is_good, labels)) and "spare" not in self._upstream_of(row):
                continue
            period = row.from_time and f"--from {row.from_time:%FT%TZ} --to {row.to_time:%FT%TZ}"
            self._run(f"job dismiss {JOB} {f'--run {row.run}' if row.run else period}")
            self.left.update((JOB, label) for label in labels)

    def _is_good(self, label):
        good = self._plan.good
        if not isinstance(label, datetime):
            return label != REPEATING
        is_started = "cron" in good or "after" in good
        return is_started and not label.minute and label <= at(good.get("max_runs", LAST_HOUR))

    def _upstream_of(self, row):
        cancelled = self._cancelled.get(row.run)
        calls = (call.upstream for call in self._sim.calls if call.run == row.run)
        return cancelled[0].upstream if cancelled else next(calls, "")

    def _follow_last_table(self):
        undo = self._plan.edit.undo
        if undo is Undo.PERIOD:
            self._run(f"job repair {JOB} --from {at(-2):%FT%TZ} {UNATTENDED}", INCOMPLETE)
        if self._plan.upgrades and self._plan.edit.field in edits.DROP_TIMES:
            self._repair_unlisted_times()
        if undo is Undo.CANCELLED:
            self._repair_cancelled_triggers()

    def _repair_unlisted_times(self):
        if self._plan.start == edits.CRON:
            period = f"--from {at(1):%FT%TZ} --to {at(self._plan.back_hour):%FT%TZ}"
            self._run(f"job repair {JOB} {period} {UNATTENDED}", INCOMPLETE)

    def _repair_cancelled_triggers(self):
        """The repair of one that is still kept must not be refused."""
        for row in self._rows(JOB):
            if row.kind == "skipped" and not row.from_time and row.run in self._kept():
                self._run(f"job repair {JOB} --run {row.run} {UNATTENDED}")

    def _kept(self):
        return {run.name for run in self._client.list_runs(JOB)}

    def _rows(self, parent):
        return list(self._client.list_undone(parent))

    def _run(self, line, codes=(0,)):
        return self._sim.terminals[TEAM].run(line, codes=codes)


def _labels(run):
    first, last = run.covers_from_time or run.nominal_time, run.covers_to_time or run.nominal_time
    return labels_of(run.upstream or run.name, first, last)


def _row_labels(row):
    return labels_of(row.run, row.from_time, row.to_time)


def _names(keys):
    """The list that a definition gives a run without input of its own."""
    if keys.get("parts") != edits.LISTED:
        return None
    defaults = {name: each["default"] for name, each in keys.get("params", {}).items()}
    return listed_names(keys["args"], defaults)
