"""The settings of a new subscription. Admission infers the retries for one that sets none."""

from datetime import timedelta

# Retries for about 30 hours, so that a notification survives a long outage of its receiver.
ATTEMPTS = 40
INITIAL_BACKOFF = timedelta(seconds=5)
MAX_BACKOFF = timedelta(hours=1)
ATTEMPT_TIMEOUT = timedelta(minutes=5)
