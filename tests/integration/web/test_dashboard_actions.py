"""The rules that every action of the dashboard follows, in a real browser.

It runs once, Enter submits it, and it says whether it is done, refused or unknown. It applies to what the page has
shown, and its command has the same effect.
"""

import re
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import count

import pytest
from playwright.sync_api import Locator, Page, Route, expect
from tests.integration.web.scenes import DASHBOARD, SCENES, Scene, app
from tests.support.apps.web_shop import Shop, freeze, navigate
from tests.support.auth.tokens import secret_of
from tests.support.processes.cluster import until
from tests.support.processes.node import child_environment

WITHOUT_WRITES = {"cluster.backUp", "cluster.add"}  # these have their own tests
ACTIONS = """names => Promise.all(names.map(async (name) => {
    await import(`/ui/pages/${name}.js`)
    return Object.keys(document.createElement(`rq-${name}`).actions ?? {}).map((action) => `${name}.${action}`)
}))"""
# A person would confirm these.
RAFTQ = f"""set -e
raftq() {{
    case $1 in rm | cancel | fork | rerun) set -- "$1" --yes "${{@:2}}" ;; esac
    {sys.executable} -m raftq.cli "$@"
}}
"""
names = (f"n{number:03}" for number in count())


@pytest.fixture(scope="module", autouse=True)
def _worker(shop: Shop) -> Iterator[None]:
    with shop.worker(app):
        yield


@pytest.fixture(autouse=True)
def _close_pages(shop: Shop) -> None:
    """Keep them open instead, because loading the dashboard takes as long as a test."""
    shop.errors.clear()


@pytest.fixture(scope="module")
def page(shop: Shop) -> Page:
    return shop.open("token.html")


@contextmanager
def writes(page: Page, handle: Callable[[Route], None]) -> Iterator[list[str]]:
    """Pass the page's writes to ``handle``, and collect their idempotency keys."""
    keys = []

    def sort(route: Route) -> None:
        request = route.request
        if request.method == "GET" or "dry_run" in (request.post_data or ""):
            route.continue_()
        else:
            keys.append(request.headers["idempotency-key"])
            handle(route)

    page.route("**/v1/**", sort)
    try:
        yield keys
    finally:
        page.unroute_all(behavior="ignoreErrors")


def problem(route: Route, status: int, code: str, **fields: object) -> None:
    document = {"code": code, "detail": "the node says no", "retry_after_ms": 0, **fields}
    route.fulfill(status=status, json=document | {"retryable": status >= 500})


class Operator:
    """Opens a scene's page, which then keeps its data, and uses its action."""

    def __init__(self, page: Page, scene: Scene, action: str) -> None:
        self.page, self.scene = page, scene
        self.dialog, self.toast = page.get_by_role("dialog"), page.locator("rq-toast").last
        navigate(page, scene.path)
        expect(page.locator("main")).to_contain_text(scene.shown)
        if scene.tick:
            page.locator(f'[type=checkbox][value^="{scene.tick.partition(":")[0]}"]').check()
        self.button = page.locator(f"main [data-action={action}]:visible")
        if scene.button.startswith("["):
            self.button = self.button.and_(page.locator(scene.button))
        else:
            expect(self.button).to_contain_text(scene.button)
        freeze(page)

    def begin(self) -> None:
        """Double-click the button, and fill in the dialog if there is one."""
        self.page.locator("rq-toast").evaluate_all("all => all.forEach((it) => it.discard())")
        self.button.dblclick()
        expect(self.dialog.or_(self.toast)).to_be_visible()
        self.has_dialog = self.dialog.is_visible()
        for name, text in self.scene.typed.items():
            field = self.field(name)
            if field.get_attribute("type") == "radio":
                field.check()
            elif field.evaluate("it => it.localName") == "select":
                field.select_option(text)
            else:
                field.fill(text)

    def field(self, name: str) -> Locator:
        chosen = (
            f"[value='{self.scene.typed[name]}']" if self.scene.typed[name].isalpha() else ":not(*)"
        )
        return self.dialog.locator(f"[name={name}]:is(:not([type=radio]), {chosen})")

    def press_enter(self) -> None:
        """Submit the dialog from the last field that was typed into, or else from where its focus is."""
        if self.has_dialog:
            for name in list(self.scene.typed)[-1:]:
                self.field(name).focus()
            is_multiline = self.page.locator("textarea:focus").count()
            self.page.keyboard.press("Control+Enter" if is_multiline else "Enter")

    def expect_refusal(self, text: str | re.Pattern[str]) -> list[str]:
        """Return the commands that are shown with it."""
        where = self.dialog if self.has_dialog else self.toast
        expect(where).to_contain_text("Refused")
        expect(where).to_contain_text(text)
        for name, typed in self.scene.typed.items():
            assert self.field(name).input_value() == typed
        return where.locator("rq-command code").all_text_contents()


def check_refused_and_unknown(operator: Operator) -> list[str]:
    page, scene = operator.page, operator.scene
    name = next(reversed(scene.typed), "")
    with writes(
        page, lambda route: problem(route, 400, "invalid", field=f"parts[0].{name}")
    ) as keys:
        operator.begin()
        operator.press_enter()
        commands = operator.expect_refusal(
            re.compile(r"Refused. [\w ()]+: the node" if name else "node says no")
        )
    assert len(keys) == 1
    if name:
        expect(operator.dialog.locator(f"[name={name}]").first).to_be_focused()

    replies = iter([(504, "outcome_unknown")])
    with writes(page, lambda route: problem(route, *next(replies, (503, "unavailable")))) as keys:
        operator.press_enter() if operator.has_dialog else operator.begin()
        expect(operator.toast).to_contain_text("Outcome unknown")
    assert len(keys) > len(set(keys)) == 1
    expect(operator.dialog).to_have_count(0)
    return commands


def check_done_once(operator: Operator) -> None:
    page, scene = operator.page, operator.scene
    held: list[Route] = []
    with writes(page, lambda route: route.continue_() if held else held.append(route)) as keys:
        operator.begin()
        submit = operator.dialog.locator(".primary") if operator.has_dialog else operator.button
        if operator.has_dialog:
            submit.dblclick()
        until(lambda: page.evaluate("true") and bool(held), "the write is sent")
        submit.evaluate("it => { it.click(); it.click() }")
        page.keyboard.press("Enter")
        assert len(keys) == 1
        held[0].continue_()
        expect(operator.toast).to_have_attribute("data-outcome", "done")
    expect(page.locator("rq-toast")).to_have_count(1)
    expect(operator.dialog).to_have_count(0)
    until(lambda: scene.effect() == scene.expected, "the action has had its effect")


def check_outdated(operator: Operator, *, has_dialog: bool) -> None:
    scene = operator.scene
    assert scene.outdate
    if has_dialog:
        operator.begin()
    scene.outdate()
    before = scene.effect()
    operator.press_enter() if has_dialog else operator.begin()
    operator.expect_refusal(re.compile("changed|moved on|no record|finished"))
    assert scene.effect() == before


def run_commands(shop: Shop, commands: list[str]) -> None:
    assert commands
    env = child_environment({"RAFTQ_URL": shop.node.text_url, "RAFTQ_TOKEN": secret_of("ada")})
    script = RAFTQ + "\n".join(f"{{ {it}; }} || exit" for it in commands)
    ran = subprocess.run(
        ["bash", "-c", script], env=env, capture_output=True, text=True, check=False
    )
    assert ran.returncode == 0, (commands, ran.stderr)


@pytest.mark.parametrize("name", SCENES)
def test_action_follows_the_rules(
    request: pytest.FixtureRequest, shop: Shop, page: Page, name: str
) -> None:
    action = name.partition(".")[2]
    if action == "transfer":
        shop = request.getfixturevalue("replicated_shop")
        page = shop.open("token.html")
        request.addfinalizer(page.context.close)

    scene = SCENES[name](shop, next(names))
    run_commands(shop, check_refused_and_unknown(Operator(page, scene, action)))
    until(lambda: scene.effect() == scene.expected, "the commands have had the same effect")

    scene = SCENES[name](shop, next(names))
    assert scene.expected is None or scene.effect() != scene.expected
    operator = Operator(page, scene, action)
    check_done_once(operator)

    if scene.outdate:
        scene = SCENES[name](shop, next(names))
        check_outdated(Operator(page, scene, action), has_dialog=operator.has_dialog)
    assert [it for it in shop.errors if "Failed to load resource" not in it] == []


def test_every_action_has_a_scene_and_no_other_code_can_write(page: Page) -> None:
    pages = [it.stem for it in DASHBOARD.glob("pages/*.js")]
    actions = {name for of_page in page.evaluate(ACTIONS, pages) for name in of_page}
    assert actions == SCENES.keys() | WITHOUT_WRITES

    def files_with(pattern: str) -> set[str]:
        return {it.stem for it in DASHBOARD.rglob("*.js") if re.search(pattern, it.read_text())}

    assert files_with(r"\bfetch\(") == {"api", "stream"}
    assert files_with(r"import {[^}]*\b(change|openDialog)\b") == {"perform"}
    assert files_with(r"/perform\.js'") == {"page"}
    assert files_with(r"showModal") == {"dialog", "palette", "reauthenticate"}


def test_backup_is_downloaded_once_and_keeps_its_dialog_if_refused(page: Page) -> None:
    navigate(page, "cluster.html")
    page.route("**/v1/backup", lambda route: problem(route, 429, "too_busy"), times=1)
    page.get_by_role("button", name="Back up").dblclick()
    expect(page.get_by_role("dialog")).to_contain_text("raftq export")
    page.keyboard.press("Enter")
    expect(page.get_by_role("alert")).to_contain_text("Refused. The node says no")
    with page.expect_download():
        page.get_by_role("button", name="Download").dblclick()
    expect(page.locator("rq-toast").last).to_have_attribute("data-outcome", "done")


def test_add_node_only_informs(page: Page) -> None:
    navigate(page, "cluster.html")
    page.get_by_role("button", name="Add node").dblclick()
    expect(page.get_by_role("dialog")).to_contain_text("--join")
    page.keyboard.press("Enter")
    expect(page.locator("dialog")).to_have_count(0)
