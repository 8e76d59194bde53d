"""``scripts/e2e second-site``: the procedures of docs/second-site.md, under load."""
