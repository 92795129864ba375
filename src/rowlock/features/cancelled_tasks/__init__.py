"""Cancelled tasks: tell Celery about the tasks whose jobs were cancelled through Rowlock."""
