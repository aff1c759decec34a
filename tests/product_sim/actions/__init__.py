"""What users do, and what goes wrong. To add an action, list it in its module's `ACTIONS`.

An action gets the simulation and a job name. Several begin at the same instant, mostly on one job.
An error of a request ends its action.
"""

from tests.product_sim.actions import backfills, jobs, pauses, reads, runs, teams
from tests.product_sim.actions.faults import FAULTS

ACTIONS = [
    each for module in (backfills, jobs, pauses, reads, runs, teams) for each in module.ACTIONS
]

__all__ = ["ACTIONS", "FAULTS"]
