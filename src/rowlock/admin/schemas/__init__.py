"""Read and change several tenant schemas at once, for commands and the dashboard."""
