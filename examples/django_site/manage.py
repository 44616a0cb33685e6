"""The smallest Django project that can run the command in shop/management/commands. Your project has its own manage.py and settings."""

import os

from django.conf import settings
from django.core.management import execute_from_command_line

settings.configure(INSTALLED_APPS=["shop"], NAMESRV_ADDR=os.environ.get("NAMESRV_ADDR", "127.0.0.1:9876"))
execute_from_command_line()
