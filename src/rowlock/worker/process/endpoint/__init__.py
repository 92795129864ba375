"""The health endpoint: liveness, readiness and metrics of the processes of `rowlock run`."""
