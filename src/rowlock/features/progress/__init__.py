"""Progress: store what handlers report with `ctx.progress`."""
