"""A simulated later version: a copy of the sources, changed by the recipes in ``.github/CONTRIBUTING.md``.

It adds the task field ``later_note``, the setting ``later_limit``, the operation ``later_pause``, the reason
``later_delayed``, unused options, and a migration. The edits name definitions instead of quoting code, so that they
survive other changes. Of the client, only ``raftq.wire`` changes: tests send the new requests over HTTP.
"""

import ast
import shutil
from pathlib import Path
from textwrap import dedent

from raftq_cluster.backends.postgres.schema import latest_version
from tests.support.processes.node import REPOSITORY
from tests.support.state_machine.later_version import LATER


class _Package:
    """Edits the modules of one package."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder

    def after(self, module: str, name: str, code: str, indent: str = "") -> None:
        """Insert code after the last top-level definition of a name."""
        path = self.folder / f"{module}.py"
        text = path.read_text("utf-8")
        ends = [node.end_lineno or 0 for node in ast.parse(text).body if _name_of(node) == name]
        assert ends, f"{module} has no {name}: update this recipe, also in .github/CONTRIBUTING.md"
        lines = text.split("\n")
        lines.insert(ends[-1], indent + dedent(code))
        path.write_text("\n".join(lines), "utf-8")

    def add_field(self, module: str, class_name: str, line: str) -> None:
        self.after(module, class_name, line, indent="    ")

    def update(self, module: str, name: str, change: str) -> None:
        """Change a constant with an assignment such as ``+= (1,)``."""
        self.after(module, name, f"{name} {change}")

    def wrap(self, module: str, function: str, statement: str) -> None:
        """Wrap a function to run ``statement`` after it.

        The statement can use ``first`` (the function's first argument), and can change ``result``.
        """
        code = f"""
            def {function}(first, *others, _earlier={function}, **keywords):
                result = _earlier(first, *others, **keywords)
                {statement}
                return result
        """
        self.after(module, function, code)

    def add_feature(self, description: str, *names: str) -> None:
        self.update("core/rules", "FEATURES", f"+= (Feature({LATER}, {description!r}, {names}),)")


def _name_of(node: ast.stmt) -> str:
    match node:
        case ast.AnnAssign(target=ast.Name(name)) | ast.Assign(targets=[ast.Name(name)]):
            return name
        case _:
            return getattr(node, "name", "")


def later_environment(folder: Path) -> dict[str, str]:
    """Write the later version into a folder, and return the environment in which Python imports it."""
    for source in (REPOSITORY / "client/raftq", REPOSITORY / "cluster/raftq_cluster"):
        shutil.copytree(source, folder / source.name)
    wire = _Package(folder / "raftq/wire")
    node = _Package(folder / "raftq_cluster")
    node.update("core/rules", "NEWEST", f"= {LATER}")
    for recipe in (_add_task_field, _add_setting, _add_verb, _add_word):
        recipe(wire, node)
    _add_options(node)
    _add_operation(node)
    migration = node.folder / f"backends/postgres/sql/{latest_version() + 1:04}_later.sql"
    tables = ("log", "snapshot", "inbox", "history")
    migration.write_text("".join(f"ALTER TABLE raftq.{table} ADD later text;" for table in tables))
    return {"PYTHONPATH": str(folder)}


def _add_task_field(wire: _Package, node: _Package) -> None:
    node.add_field("core/field_types", "OptionalFields", "later_note: str = ''")
    node.update("core/field_types", "_INSERTED", "+= ('later_note',)")
    wire.add_field("documents", "Insert", "later_note: str = ''")
    wire.add_field("documents", "Task", "later_note: str = ''")
    node.wrap(
        "service/protocol/requests",
        "_optional_fields_of",
        "result = with_fields(result, later_note=first.later_note)",
    )
    node.wrap(
        "service/protocol/responses",
        "task_document",
        "result.later_note = OptionalFields(*first.optional).later_note",
    )
    node.add_feature("Notes.", "OptionalFields.later_note")


def _add_options(node: _Package) -> None:
    groups = ("InsertOptions", "ChangeOptions", "DeleteOptions", "More")
    for group in groups:
        node.add_field("core/operations", group, "later: Sequence[bytes] = ()")
    node.add_feature("Options.", *[f"{group}.later" for group in groups])


def _add_setting(wire: _Package, node: _Package) -> None:
    wire.add_field("queue_settings", "Settings", "later_limit: Annotated[Count, _doc('')] = UNSET")
    wire.add_field("queue_settings", "Changes", "later_limit: int | None")
    node.add_field("core/operations", "Settings", "later_limit: Positive | None = None")
    node.add_field("core/tables/settings", "SettingsRow", "later_limit: Positive | None = None")
    node.add_feature("Limits.", "Settings.later_limit")


def _add_operation(node: _Package) -> None:
    declaration = """
        LATER_PAUSE = 127
        class LaterPause(BaseOperation, frozen=True, tag=LATER_PAUSE):
            kind: ClassVar = LATER_PAUSE
            header: OptionalHeader
            queue: str
        Proposed |= LaterPause
    """
    handler = """
        def later_pause(state, operation):
            return configure(state, state.settings.get(operation.queue)._replace(paused=True).operation(""))
    """
    node.after("core/operations", "Proposed", declaration)
    node.after("core/handlers/store/queue_settings", "configure", handler)
    node.update("core/machine", "_HANDLERS", "|= {op.LATER_PAUSE: queue_settings.later_pause}")
    node.wrap(
        "core/routing_keys",
        "parts_of",
        "if first.kind == op.LATER_PAUSE: return [Part(first.queue)]",
    )
    node.update("shards/placement", "_SLOW_PATH_KINDS", "|= {op.LATER_PAUSE}")
    node.update("shards/wire", "_OPERATIONS", "|= {op.LATER_PAUSE}")
    node.update(
        "service/checks/effects",
        "EFFECTS",
        "|= {op.LATER_PAUSE: EFFECTS[op.PAUSE_GROUP]._replace("
        "needs=lambda pause, _: [(ADMIN, pause.queue, False)], may_need=lambda *_: 0)}",
    )
    node.add_feature("Pauses.", "LaterPause")


def _add_verb(wire: _Package, node: _Package) -> None:
    document = """
        class LaterPauseRequest(Document):
            queue: QueueName
            idempotency_key: IdempotencyKey = ""
    """
    builder = """
        def later_pause_of(_service, document):
            return _with_key(document.idempotency_key, op.LaterPause(None, document.queue))
    """
    types = "queue_settings.LaterPauseRequest, queue_settings.ConfigureReply"
    spec = f"VerbSpec('later_pause', 'POST', '/v1/later-pause', {types}, 'Pause', _WRITE_ERRORS)"
    verb = "OperationVerb('later_pause', requests.later_pause_of, responses.render_configure)"
    wire.after("queue_settings", "ConfigureReply", document)
    wire.update("verbs", "_ALL", f"+= ({spec},)")
    node.after("service/protocol/requests", "configure_of", builder)
    node.update("apis/verbs", "_ALL", f"+= ({verb},)")
    node.update("servers/http/examples", "EXAMPLES", "|= {'later_pause': EXAMPLES['resume_group']}")


def _add_word(wire: _Package, node: _Package) -> None:
    wire.update("diagnosis", "ReasonCode", "= Literal[ReasonCode, 'later_delayed']")
    path = node.folder / "apis/diagnostics/waiting_reasons.py"
    path.write_text(path.read_text("utf-8").replace('"delayed"', '"later_delayed"'), "utf-8")
