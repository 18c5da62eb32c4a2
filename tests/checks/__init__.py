"""The long checks behind `.ci/release` and `.ci/soak`: what they run (`plan`), how (`runner`), and their `record`."""
