"""Migrate, enqueue TASK as often as JOBS says, and print the cost of one enqueue."""

import json
import statistics
import sys
import time
from importlib import import_module

import django
from django.core.management import call_command

django.setup()
call_command("migrate", verbosity=0)
task, jobs = getattr(import_module("bench.django_project.tasks"), sys.argv[1]), int(sys.argv[2])
wall, cpu = [], []
for number in range(jobs):
    start, start_cpu = time.perf_counter(), time.process_time()
    task.enqueue(number)
    wall.append(time.perf_counter() - start)
    cpu.append(time.process_time() - start_cpu)
print(json.dumps({"enqueue_us": statistics.median(wall) * 1e6, "enqueue_cpu_us": statistics.median(cpu) * 1e6}))
