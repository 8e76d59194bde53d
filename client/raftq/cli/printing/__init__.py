"""Turn rows, tasks and values into the text that commands print."""
