"""Schedules: enqueue jobs by cron expression or interval."""
