"""The project's worker with all its jobs, for commands that take `tocsin.django.project:worker`.

Importing this module sets up Django and imports the `jobs` module of each installed app. If one of
them fails, so does this import, and no command sees an incomplete set of jobs.
"""

from tocsin.django._assembly import build, import_jobs

import_jobs()
worker = build()
