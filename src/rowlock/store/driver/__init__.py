"""Uses and judges a driver's open connections. Dialects use this, so it knows no dialect, pool or database."""
