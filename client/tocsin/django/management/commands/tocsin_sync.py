"""`manage.py tocsin_sync`."""

from tocsin.django.management._forwarding import ForwardingCommand


class Command(ForwardingCommand):
    help = "Create, update and remove jobs to match the jobs modules of the installed apps."
    group, name = "job", "sync"
