"""Copies docs/ into a project directory for the site generator, so that the originals can stay plain Markdown.

build.sh runs it in the root of the repository, with the project directory as its argument.
"""

import json
import os
import re
import shutil
import sys
from pathlib import Path

PROJECT = dict(line.split("=", 1) for line in Path("tools/packaging/project.env").read_text(encoding="utf-8").split())
REPOSITORY = f"https://github.com/{PROJECT['REPOSITORY']}"
DOCS = Path("docs")


def resolve(page, link):
    """Returns the target of a page's relative link, as a path from the root of the repository."""
    return Path(os.path.normpath(page.parent / link))


def is_in_site(path):
    return path.is_relative_to(DOCS) and path.suffix in (".md", ".png", ".svg")


def navigation(index):
    """Returns a section for each second-level heading of an index page, with the pages that its list items link to."""
    sections = []
    for section in index.read_text(encoding="utf-8").split("\n## ")[1:]:
        pages = []
        for title, link in re.findall(r"^(?:-|\d+\.) \[(.+?)\]\(([^)#]+\.md)\)", section, re.MULTILINE):
            target = resolve(index, link)
            if not is_in_site(target):
                continue
            item = str(target.relative_to(DOCS))
            if target == DOCS / "internals/README.md":
                item = [item, *navigation(target)]
            pages.append({title.replace("`", ""): item})
        if pages:
            sections.append({section.splitlines()[0]: pages})
    return sections


def with_repository_links(page):
    """Returns the text of a page, in which links to files outside the site, such as code, lead to the repository."""

    def rewrite(link):
        target = resolve(page, link[1])
        if is_in_site(target) or not target.exists():
            return link[0]
        return f"]({REPOSITORY}/blob/main/{target}"

    return re.sub(r"\]\(([^)#\s]+)", rewrite, page.read_text(encoding="utf-8"))


def main(project):
    for path in filter(is_in_site, DOCS.rglob("*")):
        copy = project / path
        copy.parent.mkdir(parents=True, exist_ok=True)
        if path.suffix == ".md":
            copy.write_text(with_repository_links(path), encoding="utf-8")
        else:
            shutil.copy(path, copy)

    shutil.copy("tools/site/site.css", project / DOCS)
    config = Path("tools/site/mkdocs.yml").read_text(encoding="utf-8")
    nav = [{"Overview": "README.md"}, *navigation(DOCS / "README.md")]
    (project / "mkdocs.yml").write_text(f"{config}repo_url: {REPOSITORY}\nnav: {json.dumps(nav)}\n", encoding="utf-8")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
