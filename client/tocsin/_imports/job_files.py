"""Names imported jobs and renders their files."""

import hashlib
import re
import textwrap
from collections import Counter
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from typing import Any

from tocsin._imports.report import LABEL, Imported
from tocsin._specs.job_words import dumped

NAME_CHARS_MAX = 63
_HASH_CHARS = 6
_COMMENT_CHARS_MAX = 1_000


def job_names(names: Sequence[str], prefix: str = "") -> list[str]:
    """A valid job name for each name. Long names, and names that would collide, get a hash."""
    slugs = [re.sub(r"[^a-z0-9._-]+", "-", f"{prefix}-{name}".lower()) for name in names]
    slugs = [slug.strip("._-") or "job" for slug in slugs]
    uses = Counter(slug for slug, _ in set(zip(slugs, names, strict=True)))
    return [
        slug if uses[slug] == 1 and len(slug) <= NAME_CHARS_MAX else _hashed(slug, name)
        for slug, name in zip(slugs, names, strict=True)
    ]


def _hashed(slug: str, name: str) -> str:
    digest = hashlib.sha256(name.encode(errors="backslashreplace")).hexdigest()
    return f"{slug[: NAME_CHARS_MAX - _HASH_CHARS - 1]}-{digest[:_HASH_CHARS]}"


def job_file(
    imported: Imported, name: str, *, source: str, queue: str, start: datetime | None
) -> str:
    """The text of the job file, with the differences as comments."""
    document = {"job": name, **_started(imported.job, start)}
    if "schedules" in document:
        document["schedules"] = [_started(each, start) for each in document["schedules"]]
        if len(document["schedules"]) == 1:
            document = {"job": name, **document.pop("schedules")[0], **document}
    if queue:
        document["queue"] = queue
    document["labels"] = {**document.get("labels", {}), LABEL: source}
    comments = [f"Imported from {source}: {imported.name}"] + [
        f"Different: {finding.setting}: {finding.detail}"
        for finding in imported.findings
        if finding.verdict == "different"
    ]
    return "".join(map(_comment, comments)) + dumped(document)


def _started(keys: Mapping[str, Any], start: datetime | None) -> dict[str, Any]:
    """Makes a schedule begin no earlier than the handover."""
    if start is None or not ("cron" in keys or "every" in keys):
        return dict(keys)
    if "start" in keys:
        start = max(start, datetime.fromisoformat(keys["start"]))
    return {**keys, "start": instant_text(start)}


def instant_text(time: datetime) -> str:
    """An instant as job files have it."""
    return time.astimezone(UTC).isoformat(timespec="seconds").replace("+00:00", "Z")


def _comment(text: str) -> str:
    printable = "".join(c if c.isprintable() else "?" for c in text[:_COMMENT_CHARS_MAX])
    lines = textwrap.wrap(printable, 98, subsequent_indent="  ", break_on_hyphens=False)
    return "".join(f"# {line}\n" for line in lines)
