"""The headings in the help of `tocsin job create`, `update` and `preview`."""

_EVERYDAY = "Everyday options"

# Every option of these commands must be in a section.
_SECTIONS = {
    _EVERYDAY: """
        --cron --every --at --tz --command --url --handler --payload --queue --overlap --misfire
        --max-attempts --attempt-timeout
    """,
    "Schedules and calendars": """
        --every-local --fixed-delay --start --end --max-runs --jitter --exclude --on-excluded
        --dst-gap --dst-fold --cron-dialect --day-zone --yes
    """,
    "Late and missed runs": "--misfire-grace --catchup-limit --start-deadline --latest-only",
    "Retries and leases": """
        --retry-initial --retry-max --retry-factor --non-retryable --uncounted-drains --lease
    """,
    "Alerts": "--must-succeed-within --finish-within --pause-after-failures",
    "Dependencies": "--after --needs --needs-timeout",
    "Priority and concurrency": """
        --priority --max-concurrent --concurrency-key --max-per-key --hold-key --rate
    """,
    "Input and metadata": "--param --content-type --description --label --keep-runs",
    "Shell commands": """
        --env --secret-env --cwd --shell --user --background --kill-grace --snooze
        --snooze-exit-code
    """,
    "HTTP requests": """
        --method --header --secret-header --body --oauth2 --request-timeout --redirects-max
        --trusted-origin --expect-text --expect-json
    """,
    "HTTP polling": """
        --poll-until --poll-fail --poll-interval --poll-url-json --poll-url-header --poll-url
    """,
    "Parts and hosts": """
        --parts --parts-listed --parts-command --parts-url --min-parts --each-host --host-wait
        --max-parallel --tolerate --stop-on-failure
    """,
    "Running on events": """
        --notify-on --notify-job --notify-label --notify-all-namespaces --notify-after-failures
        --notify-summary --notify-include-labels --notify-include-output --notify-only-with-output
    """,
    "Pauses": "--paused",
    "Global options": "--config --endpoints --credentials --output --utc --timeout --help",
}


def option_sections(*own: str) -> dict[str, list[str]]:
    """The flags under each heading, with a command's `own` flags among the everyday ones."""
    sections = {title: flags.split() for title, flags in _SECTIONS.items()}
    sections[_EVERYDAY] += own
    return sections
