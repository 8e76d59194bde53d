"""The fuzz targets. Each is one module, and has that module's name."""
