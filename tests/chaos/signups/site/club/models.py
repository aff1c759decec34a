from django.db import models


class Account(models.Model):
    """Each sign-up locks its account first, which orders the account's steps."""

    signup_count = models.IntegerField(default=0)


class Step(models.Model):
    """A call of Tocsin. It commits or rolls back with that call, so it says what must happen."""

    name = models.TextField()
    kind = models.TextField()
    key = models.TextField()
    call_time = models.FloatField()
    due_time = models.FloatField()
