"""`fixed_delay`: the end of one run creates the next, as a delayed run.

These runs form the job's "chain". `state.chains` names its one unfinished run, so the end of any
other run, such as a trigger or a manual retry, continues nothing. No limit refuses the next run.

Until it starts, that run only stands for the job's next time. An edit, pause or deletion therefore
removes it without a record, and an edit or resume creates another.
"""

from msgspec.structs import replace

from tocsin_node.core import schemas
from tocsin_node.core.command import RenewChain
from tocsin_node.core.model import Cause, Chain, Job, Origin, Run, new_run, utc_name
from tocsin_node.core.result import Applied, Result
from tocsin_node.core.rules.auth import offboarding
from tocsin_node.core.rules.events import overdue
from tocsin_node.core.rules.recovery import provisional
from tocsin_node.core.store.jobs import put_job
from tocsin_node.core.store.runs import put_run, remove_run
from tocsin_node.core.store.state import State


def unstarted(state: State, job: str) -> Run | None:
    """The run of a job's chain, if it is unassigned."""
    chain = state.chains.get(job)
    run = state.runs.get(chain.run) if chain else None
    return run if run is not None and run.is_unassigned else None


def is_resting(state: State, job: str, now_ms: int) -> bool:
    """Whether one of a job's pending runs only waits for its fixed delay to pass."""
    run = unstarted(state, job)
    return run is not None and run.awaits_delay(now_ms)


def withheld(state: State, name: str) -> Run | None:
    """The run of a chain that would continue, if an offboarding did not withhold that run."""
    job, chain = state.job(name), state.chains.get(name)
    run = state.runs.get(chain.run) if chain else None
    if not (job and run) or job.paused or state.access.lacks_grant(job.template.queue, name):
        return None
    return run if offboarding.is_withheld(state, run) else None


def renew_chain(state: State, command: RenewChain) -> Result:
    if (run := withheld(state, command.name)) is not None and run.lease is None:
        renew(state, command.name)
    return Applied()


def run_handled(state: State, run: Run, until_ms: int) -> None:
    """Notes by when a lost cluster had finished a run. A parent ends later, with its children."""
    chain = state.chains.get(run.job)
    if chain and chain.run == run.name and state.schema >= schemas.RECOVERS_FIXED_DELAYS:
        state.chains[run.job] = replace(chain, end_time_ms=min(until_ms, state.time_ms))


def run_ended(state: State, run: Run) -> None:
    if state.chains[run.job].run != run.name:
        return
    is_noted = run.stage.is_handled and state.schema >= schemas.RECOVERS_FIXED_DELAYS
    end_ms = state.chains[run.job].end_time_ms if is_noted else state.time_ms
    state.chains[run.job] = Chain(run.job, end_time_ms=end_ms)
    job = state.jobs[run.job]
    if job.template.fixed_delay_ms and (not run.is_unassigned or run.stage.is_handled):
        put_job(state, replace(job, run_count=job.run_count + 1))
    renew(state, run.job)


def renew(state: State, name: str) -> None:
    """Gives a job the next run that it should now have, if any. A started run continues."""
    job, chain = state.jobs[name], state.chains.get(name) or Chain(name)
    delay_ms = job.template.fixed_delay_ms
    due_ms = max(state.time_ms, chain.end_time_ms and chain.end_time_ms + delay_ms)
    provisional_ms = due_ms if provisional.covers(state, chain.end_time_ms) else 0
    if (old := unstarted(state, name)) is not None:
        remove_run(state, old.name)
        state.deadlines.pop(old.name, None)
        if old.template.fixed_delay_ms == delay_ms:
            due_ms = max(state.time_ms, old.due_time_ms)  # It may have been rescheduled.
            provisional_ms = old.origin.provisional_due_ms
    elif chain.run and not offboarding.is_withheld(state, state.runs[chain.run]):
        return  # Its end renews the chain. A withheld run may never end, so nothing waits for it.
    if not delay_ms:
        del state.chains[name]
    elif job.paused or job.deleted or job.used_up:
        state.chains[name] = replace(chain, run="")
    else:
        state.chains[name] = replace(chain, run=_create(state, job, due_ms, provisional_ms))


def _create(state: State, job: Job, due_ms: int, provisional_ms: int) -> str:
    # After a restore, a counter would repeat idempotency keys that the lost cluster has used.
    name = f"{job.name}/delay-{utc_name(due_ms)}.{state.index}"
    if name in state.changed_runs:
        name += f"-{len(state.changed_runs)}"
    origin = Origin(Cause.FIXED_DELAY, None, due_ms, state.time_ms, state.index)
    if state.is_time_provisional:
        origin = replace(origin, provisional_due_ms=max(state.time_ms, provisional_ms))
    run = new_run(job, name, origin)
    put_run(state, run)
    if job.template.finish_within_ms:
        overdue.watch(state, run)
    return name
