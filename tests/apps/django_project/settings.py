INSTALLED_APPS = ["tocsin.django", "shop"]
DATABASES = {
    "default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "default.db"},
    "other": {"ENGINE": "django.db.backends.sqlite3", "NAME": "other.db"},
}
SECRET_KEY = "only for tests"
TIME_ZONE = "Asia/Tokyo"
TOCSIN = {"app": "shop"}
TASKS = {"default": {"BACKEND": "tocsin.django.tasks.Backend", "QUEUES": ["default", "mail"]}}
