"""The Django application that provides the management commands."""

from django.apps import AppConfig


class TocsinConfig(AppConfig):
    name = "tocsin.django"
    label = "tocsin"
    verbose_name = "Tocsin"
