"""The result of translating one definition: a job, and a verdict on each of its settings."""

from dataclasses import dataclass, field
from typing import Any, Literal

from tocsin._imports.handover import OldJob
from tocsin._scripts import IMPORT_LABEL

Verdict = Literal["same", "different", "refused"]

LABEL = IMPORT_LABEL
DEFINITIONS_MAX = 10_000  # in one import
# None of the other schedulers stops running work when it is down itself.
LEASE = "10m"
LONGEST_ATTEMPT = "31d"


class Refusal(Exception):
    """A setting that cannot be translated. The message says why, and what to do instead."""


@dataclass(frozen=True)
class Finding:
    """What became of one setting.

    Attributes:
        setting: As the source writes it, such as `OnCalendar=weekly`. Never a secret value.
        detail: What it became, how it differs, or why it is refused and what to do.
        cause: The summary's text for all findings of this kind, if `detail` contains a value.
        bookkeeping: The difference has no effect on when or how the job runs.
    """

    setting: str
    verdict: Verdict
    detail: str
    cause: str = ""
    bookkeeping: bool = False


@dataclass
class Imported:
    """One definition of another scheduler. If any setting is refused, no file is written.

    Attributes:
        name: Its name there. The job's name is derived from it, unless there is a `public_name`.
        where: The file or application that defines it.
        job: The keys of its job file, except `job`, `queue` and the handover's `start`.
        stop: The command or step that stops it in the old scheduler, as the report shows it.
        old: How to stop, restart and inspect it there. Without it, `stop` is a manual step.
        public_name: Replaces a `name` that has arguments, which must not reach viewers and alerts.
    """

    name: str
    where: str
    job: dict[str, Any] = field(default_factory=dict)
    stop: str = ""
    old: OldJob = field(default_factory=OldJob)
    findings: list[Finding] = field(default_factory=list)
    public_name: str = ""

    def same(self, setting: str, detail: str) -> None:
        self.findings.append(Finding(setting, "same", detail))

    def different(self, setting: str, how: str, *, cause: str = "") -> None:
        self.findings.append(Finding(setting, "different", how, cause))

    def bookkeeping(self, setting: str, how: str, *, cause: str = "") -> None:
        """Records a difference that has no effect on runs, so the job still counts as the same."""
        self.findings.append(Finding(setting, "different", how, cause, bookkeeping=True))

    def refuse(self, setting: str, why_and_remedy: str, *, cause: str = "") -> None:
        self.findings.append(Finding(setting, "refused", why_and_remedy, cause))

    @property
    def verdict(self) -> Verdict:
        """The worst verdict of its settings, apart from bookkeeping."""
        found = {finding.verdict for finding in self.findings if not finding.bookkeeping}
        return "refused" if "refused" in found else "different" if "different" in found else "same"
