"""Schedules: enqueue a job at the minutes of its cron expression."""
