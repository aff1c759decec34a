"""`manage.py tocsin_worker`."""

from tocsin.django.management._forwarding import ForwardingCommand


class Command(ForwardingCommand):
    help = "Run the handlers in the jobs modules of the installed apps until Ctrl-C."
    group, name = "worker", "run"
