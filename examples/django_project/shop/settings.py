import os

SECRET_KEY = os.environ.get("SECRET_KEY", "only for trying this example")
ALLOWED_HOSTS = ["127.0.0.1", "localhost"]
ROOT_URLCONF = "shop.urls"
TIME_ZONE = "Europe/Berlin"
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {"console": {"class": "logging.StreamHandler"}},
    "root": {"handlers": ["console"], "level": "INFO"},
}

INSTALLED_APPS = ["raftkv.contrib.django"]
TASKS = {"default": {"BACKEND": "raftkv.contrib.django.tasks.TaskBackend"}}
TEST_RUNNER = "raftkv.contrib.django.testing.TestRunner"
RAFTKV_SCHEDULES = {"nightly": {"CALL": "shop.tasks.send_report", "CRON": "0 3 * * *"}}
