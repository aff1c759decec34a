"""Keeps the day that a trigger is for while its row waits.

The cluster counts `today` from the time at which it accepts a trigger, so a row that waits past
midnight would get the next day. The row therefore stores the dates of its call, and the time until
which the cluster would choose the same. Only a later send adds them as parameters. An earlier one
is the very request that a plain trigger makes, so a request ID means the same on both paths.
"""

import json
import time
from collections.abc import Sequence
from datetime import datetime, timedelta
from zoneinfo import ZoneInfo

from tocsin.params import Param, default_on, today_zone
from tocsin.v1 import job_pb2

type _Message = job_pb2.TriggerJobsRequest.Trigger


def of_call(message: _Message, params: Sequence[Param], job_zone: str) -> str:
    """Encodes the dates of the parameters that a trigger leaves to `today` or `yesterday`."""
    dated = [each for each in params if today_zone(each) is not None]
    if not dated:
        return ""
    given = {*message.params, *json.loads(message.args or "{}")}
    delay_s = message.delay.ToTimedelta().total_seconds()
    due_s = max(time.time() + delay_s, message.due_time.ToMilliseconds() / 1_000)
    dates, ends_s = {}, []
    for param in dated:
        if param.name in given:
            continue
        zone = ZoneInfo(today_zone(param) or job_zone)
        day = datetime.fromtimestamp(due_s, zone).date()
        dates[param.name] = str(default_on(param, day))
        midnight = datetime.combine(day + timedelta(days=1), datetime.min.time(), zone)
        ends_s.append(midnight.timestamp() - delay_s)
    return json.dumps({"dates": dates, "until": min(ends_s)}) if dates else ""


def dates(days: str) -> dict[str, str]:
    return dict(json.loads(days)["dates"])


def could_change(days: str, within: float) -> bool:
    """Whether the cluster could choose other dates, if it accepts the trigger within that time."""
    return bool(days) and time.time() + within >= json.loads(days)["until"]
