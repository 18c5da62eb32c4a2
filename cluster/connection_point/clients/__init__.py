"""Client connections: admission, authentication, login and fair scheduling."""
