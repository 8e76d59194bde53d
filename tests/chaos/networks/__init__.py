"""Two implementations of a network with fault injection: Linux network namespaces, and TCP proxies."""
