"""``scripts/e2e leaks``: nodes that leak a reference cycle in each request stay available, within bounded memory."""
