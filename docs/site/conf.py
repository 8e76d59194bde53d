"""Sphinx configuration for ``scripts/generate site``. The pages are plain Markdown, and also readable without it."""

import re
from pathlib import Path
from typing import Any, Final

ROOT: Final = Path(__file__).resolve().parents[2]
HOME: Final = "docs/README"
LINK: Final = re.compile(r"\]\(([\w./-]+)\.md\)")
ANY_LINK: Final = re.compile(r"\[([^]]*)\]\([^)]*\)")

project = "raftq"
extensions = ["myst_parser"]
root_doc = HOME
# Pages link to these, so they belong to the site.
include_patterns = ["*.md", "docs/**.md", ".github/*.md", "client/**.md", "cluster/**.md"]
exclude_patterns = [".venv", "build", "**/node_modules"]
myst_heading_anchors = 4
html_theme = "furo"
html_title = "raftq"
html_show_copyright = False
html_static_path = html_css_files = ["site.css"]
html_search_scorer = str(ROOT / "docs/site/search.js")
suppress_warnings = ["toc.not_included"]


def add_contents(_app: Any, name: str, source: list[str]) -> None:
    """Build the sidebar from the links on the index page, with its bold lines as captions."""
    if name != HOME:
        return
    for part in source[0].split("\n**")[1:]:
        caption = part.partition("**")[0].rstrip(":")
        pages = [link for link in LINK.findall(part) if not link.startswith("..")]
        source[0] += (
            f"\n```{{toctree}}\n:hidden:\n:caption: {caption}\n\n" + "\n".join(pages) + "\n```\n"
        )


def search_only_the_manual(app: Any, _tree: Any) -> None:
    """Exclude design notes and the changelog from search results."""
    if not app.env.docname.startswith("docs/"):
        app.env.metadata[app.env.docname]["no-search"] = ""


def write_entry_points(app: Any, error: Exception | None) -> None:
    """Write ``index.html`` for browsers, and ``llms.txt`` for assistants: the pages with their first paragraphs."""
    if error is not None:
        return
    site = Path(app.outdir)
    (site / "index.html").write_text(f'<meta http-equiv="refresh" content="0; url={HOME}.html">\n')
    lines = ["# raftq", "", f"> {summary(ROOT / 'README.md')[1]}", "", "## Documentation", ""]
    for page in [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]:
        title, first = summary(page)
        lines.append(f"- [{title}](_sources/{page.relative_to(ROOT)}.txt): {first}")
    (site / "llms.txt").write_text("\n".join(lines) + "\n", "utf-8")


def summary(page: Path) -> tuple[str, str]:
    """Return a page's title and first paragraph, without links, which would break in another directory."""
    title, *paragraphs = page.read_text("utf-8").split("\n\n")
    first = next(text for text in paragraphs if not text.startswith("<!--"))
    return title.strip("# "), ANY_LINK.sub(r"\1", " ".join(first.split()))


def setup(app: Any) -> None:
    """Register the Sphinx event handlers."""
    app.connect("source-read", add_contents)
    app.connect("doctree-read", search_only_the_manual)
    app.connect("build-finished", write_entry_points)
