"""The project's worker with all its jobs, for commands that take `tocsin.django.project:worker`.

Importing this module sets up Django and imports the `jobs` module of each installed app. If one of
them fails, so does this import, and no command sees an incomplete set of jobs.
"""

import django
from django.apps import apps
from django.utils.module_loading import autodiscover_modules

from tocsin.django._worker import project_worker

if not apps.ready:
    django.setup()
autodiscover_modules("jobs")
worker = project_worker()
