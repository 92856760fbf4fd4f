"""The Django app configuration, which registers raftkv's system checks."""

from django.apps import AppConfig
from django.core.checks import register

from raftkv.contrib.django.checks import check_cluster, check_settings


class RaftkvConfig(AppConfig):
    name = "raftkv.contrib.django"
    label = verbose_name = "raftkv"

    def ready(self) -> None:
        register(check_settings, "raftkv")
        register(check_cluster, "raftkv", deploy=True)
