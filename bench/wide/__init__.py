"""The wide benchmark. `table.py` lists the cases, and `interfaces/` has their code."""
