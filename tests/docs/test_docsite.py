"""The check that the documentation site loads nothing from other hosts."""

import pytest

import docsite


@pytest.mark.parametrize(
    ("name", "text", "url"),
    [
        ("page.html", '<img alt="x" src="https://e.org/a.png" />', "https://e.org/a.png"),
        ("page.html", '<script src="//e.org/a.js"></script>', "//e.org/a.js"),
        ("page.html", '<link rel="stylesheet" href="http://e.org/a.css">', "http://e.org/a.css"),
        ("site.css", "@font-face{src:url(https://e.org/a.woff)}", "https://e.org/a.woff"),
        ("site.css", '@import "https://e.org/a.css";', "https://e.org/a.css"),
    ],
)
def test_remote_resource_is_reported_but_links_and_local_files_are_not(tmp_path, name, text, url):
    (tmp_path / "local.html").write_text('<a href="https://e.org/"><img src="../a.png" /></a>')
    (tmp_path / name).write_text(text)
    assert docsite.remote_resources(tmp_path) == [(tmp_path / name, url)]
