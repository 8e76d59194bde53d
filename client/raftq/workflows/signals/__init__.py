"""The signals and updates of one workflow, as its machine sees them. ``received`` joins the other modules. No I/O."""
