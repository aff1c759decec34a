"""The oracle. To add a check, subclass `Check` and list it in `CHECKS`.

Write a check from the manual, and name the page. It must not call the product's rules.
"""

from tests.product_sim.checks.after import After
from tests.product_sim.checks.backfills import Backfills
from tests.product_sim.checks.dropped import DroppedRuns
from tests.product_sim.checks.endings import Cancellations, Failures, Successes
from tests.product_sim.checks.executions import Executions
from tests.product_sim.checks.fan_out import PartialRuns, Stops
from tests.product_sim.checks.fixed_delays import FixedDelays
from tests.product_sim.checks.ledger import Ledger
from tests.product_sim.checks.needs import Needs
from tests.product_sim.checks.notifications import Notifications, Silences
from tests.product_sim.checks.progress import Progress
from tests.product_sim.checks.repairs import Repairs
from tests.product_sim.checks.requests import JobChanges, Refusals, Reschedules, Retries, Triggers
from tests.product_sim.checks.schedules import Schedules
from tests.product_sim.checks.sharing import Sharing
from tests.product_sim.checks.teams import Privacy
from tests.product_sim.checks.timers import Timers
from tests.product_sim.checks.turns import Turns
from tests.product_sim.checks.updates import Updates

CHECKS = (
    *(JobChanges, Triggers, Reschedules, Retries, Refusals, Schedules, Backfills, After, Needs),
    *(Executions, Successes, Failures, Cancellations, Progress, Ledger, Privacy, Sharing),
    *(PartialRuns, Stops, Repairs, Notifications, Silences, DroppedRuns, Timers, Updates),
    *(Turns, FixedDelays),
)
