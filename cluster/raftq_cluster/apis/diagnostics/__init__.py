"""Find problems of nodes, queues and tasks, and explain their causes."""
