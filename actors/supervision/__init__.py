"""The Ray actors, and how they are started, watched and replaced."""
