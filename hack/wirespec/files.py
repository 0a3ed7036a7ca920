"""Write generated files that are committed to the repository, or check that they are up to date."""

from __future__ import annotations

import argparse
import re
import sys
from collections.abc import Callable, Mapping
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def with_sections(page: Path, sections: Mapping[str, str], *, command: str) -> bytes:
    """Return the content of a Markdown page with its generated sections replaced by ``sections`` (name to text).

    A section is delimited by HTML comments that name the section and the generating ``command``. Exit if the markers of
    a section are missing, or if the page has a section of this command that is not in ``sections``.
    """
    text = page.read_text(encoding="utf-8")
    for name, section in sections.items():
        begin, end = f"<!-- {name}: made by {command} -->\n", f"<!-- end of {name} -->"
        before, found_begin, rest = text.partition(begin)
        _, found_end, after = rest.partition(end)
        if not found_begin or not found_end:
            raise SystemExit(f"{page.relative_to(ROOT)}: the marks around the section {name!r} are gone")
        text = f"{before}{begin}\n{section.rstrip()}\n\n{end}{after}"
    unknown = set(re.findall(rf"<!-- (.*): made by {command} -->", text)) - set(sections)
    if unknown:
        raise SystemExit(f"{page.relative_to(ROOT)}: nothing makes the sections {sorted(unknown)}")
    return text.encode()


def write_or_check(generate: Callable[[], Mapping[Path, bytes]], *, command: str, about: str | None) -> int:
    """Run a generator's command line: write the files that are out of date, or with --check only list them.

    ``generate`` returns the expected content by path, and ``about`` is the help text. Return the exit code, which is 1
    if --check found an outdated file.
    """
    parser = argparse.ArgumentParser(description=about, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--check", action="store_true", help="write nothing, fail when something would change")
    check = parser.parse_args().check
    expected = generate()
    stale = [path for path, data in expected.items() if not path.exists() or path.read_bytes() != data]
    for path in stale:
        print(f"{'differs' if check else 'written'}: {path.relative_to(ROOT)}")
        if not check:
            path.write_bytes(expected[path])
    if check and stale:
        print(f"run {command} and commit what it writes", file=sys.stderr)
    return 1 if check and stale else 0
