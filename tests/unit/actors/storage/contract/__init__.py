"""What SQLite and PostgreSQL must both guarantee, tested against real files, a real server and a real full disk."""
