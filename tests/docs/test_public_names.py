"""A name is public if it is in a module's `__all__`. The manual, its reference and the examples agree with that."""

import re

from tests.support.manual_pages import Page
from tests.support.programs import ROOT
from tests.support.public_api import PACKAGES, exports

OUR_MODULE = rf"(?:{'|'.join(PACKAGES)})\b[\w.]*"


def public_names():
    return {f"{module}.{name}" for module, names in exports().items() for name in names}


def imports_in(text):
    """Yield the full name of everything that a program, or the code on a page, imports from the library."""
    text = re.sub(r"#.*| as \w+", "", text)
    for module, names in re.findall(rf"\bfrom ({OUR_MODULE}) import (\([^)]*\)|[\w, *]+)", text):
        yield from (f"{module}.{name}" for name in re.findall(r"[\w*]+", names))
    yield from re.findall(rf"(?m)^ *import ({OUR_MODULE})", text)


def test_the_compatibility_page_lists_the_modules_that_export_names():
    section = Page("compatibility").text.partition("## Public modules")[2]
    table = "\n".join(re.findall(r"(?m)^\|.*", section))

    assert sorted(re.findall(rf"`({OUR_MODULE})`", table)) == sorted(exports())


def test_the_reference_has_every_public_name_and_no_other():
    """`public-module` documents a whole `__all__`, apart from the names in `without`, which need an `autoclass`."""
    pages = "".join(page.read_text() for page in (ROOT / "docs/api").glob("*.md"))
    directives = re.findall(r"public-module:: (\S+)\n((?: +:.*\n)*)", pages)
    omitted = [
        f"{module}.{name}"
        for module, options in directives
        for name in options.partition(":without:")[2].partition("\n")[0].split()
    ]

    assert sorted(module for module, _ in directives) == sorted(exports())
    assert sorted(re.findall(r"\.\. auto\w+:: ([\w.]+)", pages)) == sorted(omitted)
    assert set(omitted) <= public_names()


def test_the_manual_and_the_examples_import_only_public_names():
    paths = [
        ROOT / "README.md",
        *ROOT.glob("docs/*.md"),
        *ROOT.glob("examples/**/*.md"),
        *ROOT.glob("examples/**/*.py"),
    ]
    imported = {name: path.name for path in paths for name in imports_in(path.read_text())}
    public = public_names() | set(exports())

    assert "actors.App" in imported
    assert {name: file for name, file in imported.items() if name not in public} == {}
