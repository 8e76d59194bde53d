"""The search for nondeterministic calls reads a workflow's file, which a deploy may have replaced since the import."""

import importlib.util

import pytest

SOURCE = """\
def order(flow):
    return "shipped"
"""


@pytest.mark.parametrize(
    "replacement", ['def order(flow):\n    """half of a file', "", "x = (", "# a comment\n"]
)
def test_workflow_runs_although_its_file_has_changed(app, jobs, tmp_path, replacement):
    path = tmp_path / "shop.py"
    path.write_text(SOURCE)
    spec = importlib.util.spec_from_file_location("shop", path)
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    path.write_text(replacement)
    handle = app.workflow(module.order).enqueue()
    jobs.advance()
    assert handle.result() == "shipped"
