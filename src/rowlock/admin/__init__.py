"""Operations on jobs, queues, limits and workers, and their audit log."""
