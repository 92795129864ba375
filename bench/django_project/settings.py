import json
import os

_config = json.loads(os.environ["BENCH_DJANGO"])

SECRET_KEY = "bench"
INSTALLED_APPS = ["django.contrib.contenttypes", _config["app"], "bench.django_project"]
DATABASES = {"default": _config["database"]}
TASKS = {"default": {"BACKEND": _config["backend"]}}
