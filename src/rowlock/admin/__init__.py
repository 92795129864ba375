"""What operators ask for: jobs, queues, schedules, retention and the audit."""
