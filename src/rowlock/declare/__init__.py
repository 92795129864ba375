"""Declaration and validation of jobs, queues and hooks."""
