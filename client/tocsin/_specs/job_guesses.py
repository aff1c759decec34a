"""Job keys that people guess, often from other schedulers, and what to use instead."""

_KEYS = {
    "attempt_timeout": "timeout time_limit execution_timeout max_duration max_runtime",
    "max_attempts": "retries retry max_retries attempts tries retry_policy backoff_limit",
    "retry_initial": "retry_delay backoff retry_backoff",
    "after": "depends_on depends dependencies upstream",
    "needs": "need requires wait_for",
    "cron": "crontab",
    "every": "interval frequency period",
    "at": "run_at eta",
    "start": "start_date start_time",
    "end": "end_date end_time until",
    "command": "cmd run script exec",
    "cwd": "dir directory workdir working_dir working_directory",
    "env": "environment variables",
    "secret_env": "secrets",
    "handler": "function task",
    "args": "kwargs arguments",
    "params": "parameters inputs",
    "labels": "tags owner",
    "max_concurrent": "concurrency parallelism max_instances max_active_runs",
    "concurrency_key": "key",
    "rate": "rate_limit throttle",
    "parts": "shards partitions completions",
    "parts_command": "for_each foreach list_command",
    "each_host": "on hosts nodes",
    "overlap": "concurrency_policy",
    "misfire": "catchup",
    "exclude": "calendar calendars holidays",
}
_PAUSE = "`paused: true` creates a job paused; for one that exists, use `tocsin job pause`"
_AFTER = "did you mean after? It does not wait for all of several jobs; needs does"
_NOTIFY = "subscribe to failures with `tocsin notification create`"
_HTTP = "put it under http, with the url and the rest of the request"

KEY_BY_GUESS = {guess: key for key, guesses in _KEYS.items() for guess in guesses.split()}
# The advice for each guess.
GUESSES = {
    **{guess: f"did you mean {key}?" for guess, key in KEY_BY_GUESS.items()},
    **dict.fromkeys(_KEYS["after"].split(), _AFTER),
    **dict.fromkeys(("enabled", "disabled", "suspend"), _PAUSE),
    **dict.fromkeys(("notify", "email", "mailto", "on_failure"), _NOTIFY),
    **dict.fromkeys(("expected_status", "retryable_status"), _HTTP),
    "schedule": "did you mean cron, every, at or schedules?",
    "jobs": "write a list of jobs at the top level, each starting with `- job: NAME`",
    "namespace": "write the name as job: NAMESPACE/JOB",
}
# The advice for a list or mapping in place of text, where quoting it would not help.
TEXT_ADVICE = {
    **dict.fromkeys(
        ("expect_json", "poll_until", "poll_fail"),
        "write one PATH=VALUE, such as state=done|skipped",
    ),
    "oauth2": "give each key one value, and separate scopes with spaces",
}
