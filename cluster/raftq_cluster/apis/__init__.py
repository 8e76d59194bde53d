"""The node's half of each of the client's APIs: the verbs, on top of the service."""
