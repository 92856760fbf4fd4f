"""Settings for gunicorn: gunicorn --config python:gevent_preload django_app"""

from gevent import monkey

monkey.patch_all()  # before the application imports ssl and starts threads

worker_class = "gevent"
preload_app = True
