"""Deploy another version of a workflow, and let time pass."""


def deploy(app, function, *, is_job=False, **options):
    app.functions.pop("/shop/order", None)
    return (app.job if is_job else app.workflow)(name="order", **options)(function)


def pass_an_hour(jobs):
    """Let a worker try now, and again after an hour. The tries in between would only slow the test down."""
    jobs.advance()
    jobs.queue.clock.jump(3_600_000)
    jobs.advance()
