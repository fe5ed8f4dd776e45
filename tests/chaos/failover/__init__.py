"""PostgreSQL on a replicated volume, while its node fails."""
