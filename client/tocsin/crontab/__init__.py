"""Turns the text of a crontab into jobs, and reports the outcome of every line.

The rule: no line changes its meaning silently. A line is imported only if Tocsin fires it when
cron does and runs the command that cron runs; otherwise it is refused, with the reason and with
what to write instead. What cron does is taken from crontab(5) and from the sources of cronie and
of Debian's cron; where they would fire at different times, the line is refused, not guessed at.

This is pure: text in, plan out, the same plan for the same text. It contacts no cluster and does
not run or look up commands. The server checks every schedule again, and knows the time zones;
machine_zone is the one function that looks at the machine.

    line of the crontab                 becomes
    30 4 * * 1-5  /opt/report.sh        schedule "30 4 * * 1-5", command "/opt/report.sh"
    @daily  mail -s hi ann%Hello%you    schedule "@daily", stdin "Hello\\nyou\\n"
    NAME = value                        environment of the commands below it
    CRON_TZ = Europe/Berlin             time zone of the lines below it
"""

from tocsin.crontab._machine import is_zone_name, machine_zone
from tocsin.crontab._names import HASH_CHARS, PREFIX_CHARS_MAX, SLUG_CHARS_MAX
from tocsin.crontab._plan import DIFFERENCES_FROM_CRON, CrontabError, Entry, Plan, Problem
from tocsin.crontab._reader import CRON_PATH, parse_crontab
from tocsin.crontab._schedule import EXPRESSION_CHARS_MAX, NICKNAMES

__all__ = [
    "CRON_PATH",
    "DIFFERENCES_FROM_CRON",
    "EXPRESSION_CHARS_MAX",
    "HASH_CHARS",
    "NICKNAMES",
    "PREFIX_CHARS_MAX",
    "SLUG_CHARS_MAX",
    "CrontabError",
    "Entry",
    "Plan",
    "Problem",
    "is_zone_name",
    "machine_zone",
    "parse_crontab",
]
